// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package view

import (
	"strings"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Recorded describes a deployment that runs recorded graphs.
type Recorded struct {
	Part   string         `json:"part"` // of a workflow, such as diffusion or vae
	Files  []RecordedFile `json:"files"`
	Blocks []string       `json:"blocks,omitempty"` // names, in order; absent in lists of deployments
}

// RecordedFile is a file whose weights recorded graphs read.
type RecordedFile struct {
	ID       string `json:"id"` // of a model, or the SHA-256 of an upload
	Name     string `json:"name"`
	Uploaded bool   `json:"uploaded,omitempty"`
}

// NewRecorded converts a recorded model. It returns nil for nil.
func NewRecorded(r *pb.RecordedModel) *Recorded {
	if r == nil {
		return nil
	}
	v := &Recorded{Part: r.Part, Files: []RecordedFile{}, Blocks: r.BlockNames}
	for _, f := range r.Files {
		v.Files = append(v.Files, RecordedFile{f.GetId(), f.GetName(), f.GetBrought()})
	}
	return v
}

// Label returns the text that stands in the place of a workload, such as "recorded vae".
func (r *Recorded) Label() string { return "recorded " + r.Part }

// FileNames lists the names of the files.
func (r *Recorded) FileNames() string {
	names := make([]string, len(r.Files))
	for i, f := range r.Files {
		names[i] = f.Name
	}
	return strings.Join(names, ", ")
}

// BlockRange returns the names of a stage's first and last block, or "" if they are unknown.
func (r *Recorded) BlockRange(s Stage) string {
	first, last := int(s.FirstBlock), int(s.FirstBlock)+int(s.Blocks)-1
	switch {
	case last < first || last >= len(r.Blocks):
		return ""
	case first == last:
		return r.Blocks[first]
	}
	return r.Blocks[first] + " to " + r.Blocks[last]
}
