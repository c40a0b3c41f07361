// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"maps"

	"github.com/distorch/distorch/coordinator/farm/batch"
)

// batchPin returns the entry under which a batch pins its files. It is never queued.
func batchPin(id string, files []FileRef) *entry { return &entry{demand: "batch/" + id, files: files} }

// pinFiles pins the files of an unfinished batch, once. A large batch queues its prompts gradually, so
// their own pins do not cover its later variations. The definition is nil if it is lost.
func (r *batchRunner) pinFiles(id string, d *batchDefinition) {
	isPinned, isRestored := r.pins[id]
	if isPinned {
		return
	}
	var files []FileRef
	if d != nil {
		files = d.files()
	}
	r.demands.retain(batchPin(id, files), true)
	if isRestored {
		r.demands.release(batchPin(id, nil))
	}
	r.pins[id] = true
}

// releaseFinished drops the pins and the reads of batches that have finished or are deleted.
func (r *batchRunner) releaseFinished(statuses []batch.Status) {
	isUnfinished := map[string]bool{}
	for _, status := range statuses {
		isUnfinished[status.ID] = status.Waiting > 0
	}
	maps.DeleteFunc(r.reads, func(id string, _ *definitionRead) bool { return !isUnfinished[id] })
	for id := range r.pins {
		if !isUnfinished[id] {
			r.demands.release(batchPin(id, nil))
			delete(r.pins, id)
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
			if name, _ := asText(value); isFileName(name) {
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
