// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/distorch/distorch/internal/farm/batch"
)

// batchPin returns the entry under which a batch pins its files. It is never queued.
func batchPin(id string, files []FileRef) *entry { return &entry{demand: "batch/" + id, files: files} }

// pinBatchFiles pins the files of unfinished batches, and unpins those of all others. A large batch
// queues its prompts gradually, so their own pins do not cover its later variations.
func (s *Server) pinBatchFiles(ctx context.Context, statuses []batch.Status) {
	pins, isUnfinished := s.batches.pins, map[string]bool{}
	for _, status := range statuses {
		id := status.ID
		if isUnfinished[id] = status.Waiting > 0; !isUnfinished[id] || pins[id] {
			continue
		}
		var files []FileRef
		if d, err := s.batches.definition(ctx, id); err == nil {
			files = d.files()
		} else if !errors.Is(err, errDefinitionLost) {
			continue // the next round tries again
		}
		s.demands.retain(batchPin(id, files), true)
		if _, isRestored := pins[id]; isRestored {
			s.demands.release(batchPin(id, nil))
		}
		pins[id] = true
	}
	for id := range pins {
		if !isUnfinished[id] {
			s.demands.release(batchPin(id, nil))
			delete(pins, id)
		}
	}
}

// files returns the files that any prompt of the batch may name. It may repeat a file.
func (d *batchDefinition) files() []FileRef {
	files := namedFiles(&d.Prompt)
	for _, values := range d.Bindings {
		for _, bindings := range values {
			files = append(files, boundFiles(bindings)...)
		}
	}
	add := func(name string) {
		if f, err := ParseFileName(name, "input"); err == nil {
			files = append(files, f)
		}
	}
	for axis, a := range d.Axes {
		for i, value := range a.Values {
			if name, _ := asText(jsontext.Value(value)); isFileName(name) {
				add(name)
			}
			for _, c := range d.Choices[axis][i] {
				if c.File {
					add(c.Value)
				}
			}
		}
	}
	return files
}
