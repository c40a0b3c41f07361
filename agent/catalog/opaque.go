// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"errors"
	"path/filepath"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// An opaque file is a safetensors or GGUF file whose layers this build cannot interpret, such as one with a newer
// quantisation. ComfyUI may read it, so jobs can have it copied. For every other purpose it is Skipped.

// describeOpaque returns the entry of a file that describe has refused with an error, or nil if it is no opaque file.
func describeOpaque(f file, stamp Stamp, refusal error) *Entry {
	if passing(refusal) || errors.Is(refusal, errPostponed) || len(checkpoint.Parts(f.path)) != 1 {
		return nil
	}
	opened, err := checkpoint.OpenBytes(f.path)
	if err != nil {
		return nil
	}
	defer opened.Close()
	if len(opened.Tensors()) == 0 && !errors.Is(refusal, checkpoint.ErrUnsupported) {
		return nil
	}
	id, idErr := checkpoint.OpaqueID(opened)
	resolved, err := resolve(f.path)
	if idErr != nil || err != nil {
		return nil
	}
	record := &pb.ModelRecord{
		Id: id, Name: naming.Printable(filepath.Base(f.path)), FileBytes: uint64(opened.Size()), IsOpaque: true,
	}
	return &Entry{Path: f.path, Real: resolved, Record: record, Stamp: stamp, HashOnDemand: true}
}

// CountUsable returns the number of entries that are not opaque.
func (l *Listing) CountUsable() (count int) {
	for _, e := range l.Entries {
		if !e.Record.GetIsOpaque() {
			count++
		}
	}
	return count
}
