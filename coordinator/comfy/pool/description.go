// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"slices"

	"github.com/distorch/distorch/coordinator/comfy"
)

// descriptionHeader is the first line of a stored description of a worker. The worker's /object_info follows it.
type descriptionHeader struct {
	Name       string                         `json:"name,omitempty"`
	Stats      comfy.SystemStats              `json:"stats"`
	Features   json.RawMessage                `json:"features,omitempty"`
	Renamed    map[string][]comfy.Replacement `json:"renamed,omitempty"`
	Sizes      []modelSize                    `json:"sizes,omitempty"`
	Embeddings []string                       `json:"embeddings,omitempty"`
	States     []string                       `json:"states,omitempty"`
}

type modelSize struct {
	Input string `json:"input"`
	Name  string `json:"name"`
	Bytes int64  `json:"bytes"`
}

// copyDescription returns a worker that has w's node classes and files, and never connects. The pool's lock is held.
func (w *worker) copyDescription(as Registration) *worker {
	return &worker{
		pool: w.pool, registration: as, classes: w.classes, digest: w.digest, listed: w.listed,
		modelFiles: w.modelFiles, sizes: w.sizes, renamed: w.renamed, inventory: w.inventory, stats: w.stats, features: w.features,
	}
}

// describesSame reports whether two workers have the same node classes, files and version. The pool's lock is held.
func (w *worker) describesSame(o *worker) bool {
	return w.digest == o.digest && w.stats.System.ComfyUIVersion == o.stats.System.ComfyUIVersion &&
		slices.Equal(w.inventory.embeddings, o.inventory.embeddings) && slices.Equal(w.inventory.states, o.inventory.states)
}

// encodeDescription returns the stored form of a worker. The pool's lock is held.
func (w *worker) encodeDescription(objectInfo []byte) ([]byte, error) {
	h := descriptionHeader{Name: w.registration.Name, Stats: w.stats, Features: w.features, Renamed: w.renamed, Embeddings: w.inventory.embeddings, States: w.inventory.states}
	h.Stats.System.Argv = publicFlags(h.Stats.System.Argv)
	for f, n := range w.sizes {
		h.Sizes = append(h.Sizes, modelSize{f.input, f.name, n})
	}
	head, err := json.Marshal(h)
	return slices.Concat(head, []byte("\n"), objectInfo), err
}

// decodeDescription is the inverse of encodeDescription.
func (p *Pool) decodeDescription(encoded []byte) (*worker, error) {
	head, objectInfo, _ := bytes.Cut(encoded, []byte("\n"))
	var h descriptionHeader
	if err := json.Unmarshal(head, &h); err != nil {
		return nil, err
	}
	classes, err := parseClasses(objectInfo)
	if err != nil {
		return nil, err
	}
	sizes := map[modelFile]int64{}
	for _, s := range h.Sizes {
		sizes[modelFile{s.Input, s.Name}] = s.Bytes
	}
	return &worker{
		pool: p, registration: Registration{Name: h.Name}, classes: classes, digest: sha256.Sum256(objectInfo), listed: listedFiles(classes),
		modelFiles: modelFiles(classes), sizes: sizes, renamed: h.Renamed, inventory: newInventory(h.Embeddings, h.States, h.Stats.System.OS, nil), stats: h.Stats, features: h.Features,
	}, nil
}
