// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json/jsontext"
	"errors"
	"io/fs"
	"maps"
	"slices"
)

// A node's output is delivered when the client has its "executed" message. Later attempts of the prompt
// keep that output, and so does the history entry. Its files are therefore pinned until the prompt ends.

// deliveredOutput is a node's "executed" message and the files that it pins. It is immutable.
type deliveredOutput struct {
	message *object
	files   []FileRef
}

// newDeliveredOutput parses the files of an "executed" message. Call it without driver.mu, because
// a message can list any number of files.
func newDeliveredOutput(executed *object) deliveredOutput {
	return deliveredOutput{message: executed, files: resultFiles(executed)}
}

// setDelivered records the delivered output of a node, or forgets it if output is zero. d.mu is held.
// Only the prompt's run calls it, so that run may read entry.delivered without the lock.
func (d *driver) setDelivered(e *entry, node string, output deliveredOutput) {
	d.demands.replacePins(e.delivered[node].files, output.files)
	if e.delivered == nil {
		e.delivered = map[string]deliveredOutput{}
	}
	if e.delivered[node] = output; output.message == nil {
		delete(e.delivered, node)
	}
}

// extendDelivered adds an "executed" message to the node's delivered output, and returns the sum.
func (r *run) extendDelivered(executed *object) *object {
	node := executed.Text("node")
	executed = executed.With("output", mergeOutputs(firstOf(r.e.delivered[node].message, "output"), firstOf(executed, "output")))
	r.isTold[node] = true
	output := newDeliveredOutput(executed)
	r.update(func() { r.d.setDelivered(r.e, node, output) })
	return executed
}

// mergeOutputs returns a node's later output, whose lists begin with the other items of the earlier one. Earlier
// booleans are dropped, because they describe a past state, such as VideoHelperSuite's unfinished_batch.
func mergeOutputs(earlier, later jsontext.Value) jsontext.Value {
	old, _ := readObject(earlier) //nolint:errcheck // a nil object is empty
	sum, err := readObject(later)
	if err != nil {
		return later
	}
	for _, m := range old.Members() {
		items, _ := elements(m.Value)              //nolint:errcheck // only lists are merged
		added, _ := elements(firstOf(sum, m.Name)) //nolint:errcheck // as above
		items = slices.DeleteFunc(items, func(item jsontext.Value) bool {
			return item.Kind() == 't' || item.Kind() == 'f' || slices.ContainsFunc(added, func(o jsontext.Value) bool { return bytes.Equal(o, item) })
		})
		if len(items) > 0 {
			sum.Set(m.Name, array(append(items, added...)...))
		}
	}
	return sum.JSON()
}

// forgetLostOutputs makes a run deliver the outputs again whose files are no longer stored, as after
// the restore of a backup without results. The prompt would otherwise succeed without them.
func (d *driver) forgetLostOutputs(e *entry) {
	if len(e.delivered) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(d.term, bodyTimeout)
	defer cancel()
	isLost := func(f FileRef) bool {
		_, err := d.files.Stat(ctx, f)
		return errors.Is(err, fs.ErrNotExist)
	}
	for _, node := range slices.Sorted(maps.Keys(e.delivered)) {
		if slices.ContainsFunc(e.delivered[node].files, isLost) {
			d.log.Warn("a delivered result is no longer stored; delivering it again", "prompt_id", e.id, "node", node)
			d.mu.Lock()
			d.setDelivered(e, node, deliveredOutput{})
			d.mu.Unlock()
		}
	}
}

// deliveredFiles returns the files of all delivered outputs of an entry. driver.mu is held.
func deliveredFiles(e *entry) (files []FileRef) {
	for _, output := range e.delivered {
		files = append(files, output.files...)
	}
	return files
}

// resultFiles returns the output and temp files that an "executed" message lists.
func resultFiles(executed *object) (files []FileRef) {
	output, _ := readObject(firstOf(executed, "output")) //nolint:errcheck // a nil object is empty
	for _, kind := range output.Members() {
		items, _ := elements(kind.Value) //nolint:errcheck // only lists hold files
		for _, item := range items {
			o, _ := readObject(item) //nolint:errcheck // as above
			if f, err := NewFileRef(cmp.Or(o.Text("type"), "output"), o.Text("subfolder"), o.Text("filename")); err == nil && f.Type != "input" {
				files = append(files, f)
			}
		}
	}
	return files
}
