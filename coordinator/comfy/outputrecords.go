// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"crypto/sha256"
	"fmt"
	"strings"

	"github.com/distorch/distorch/store/records"
)

// Each delivered output of a queued prompt has a record of its own, which holds its "executed" message. One record
// for all of them would be rewritten for each output.

// outputsPrefix is followed by the prompt's sequence number, a slash and a hash of the node's id.
const outputsPrefix = "outputs/"

// An output beyond these limits has no record. It is delivered again if the coordinator restarts during its prompt.
const (
	maxOutputRecordBytes = 64 << 10
	maxOutputsBytes      = 1 << 20 // for the records of one prompt
)

// outputRecords lists the records of a prompt's outputs.
type outputRecords struct {
	sizes map[string]int64 // in bytes, by key
	bytes int64
}

func (o *outputRecords) add(c records.Change) {
	if o.sizes == nil {
		o.sizes = map[string]int64{}
	}
	o.bytes += c.Size() - o.sizes[c.Key]
	o.sizes[c.Key] = c.Size()
}

// saveOutput makes the delivery of a node's output durable. It fails only when the term ends. Only the prompt's run
// calls it, so no deletion of the prompt can come between.
func (d *driver) saveOutput(e *entry, executed *object) error {
	key := fmt.Sprintf("%s/%.8x", sequenceKey(outputsPrefix, e.seq), sha256.Sum256([]byte(executed.Text("node"))))
	change := records.Change{Key: key, Value: encodeRecord(storedOutput{e.id, executed.JSON()})}
	if change.Size() > maxOutputRecordBytes || e.outputs.bytes-e.outputs.sizes[key]+change.Size() > maxOutputsBytes {
		return d.term.Err()
	}
	d.mu.Lock()
	e.outputs.add(change)
	d.mu.Unlock()
	return d.retryFor(d.term, e, "record an output of prompt", func() error { return d.writer.Submit(change).Wait() })
}

// restoreOutputs gives restored entries their delivered outputs. It deletes the records of other prompts, which an
// interrupted deletion can leave.
func (d *driver) restoreOutputs(ctx context.Context, entries []*entry) error {
	bySequence := make(map[uint64]*entry, len(entries))
	for _, e := range entries {
		bySequence[e.seq] = e
	}
	var orphans []records.Change
	err := d.records.List(ctx, outputsPrefix, func(key string, value []byte) error {
		var stored storedOutput
		seq, err := decodeRecord(outputsPrefix, key[:strings.LastIndexByte(key, '/')], value, &stored)
		executed, _ := readObject(stored.Executed)
		if e := bySequence[seq]; err == nil && e != nil && e.id == stored.Prompt && executed != nil {
			e.restoreOutput(executed)
			e.outputs.add(records.Change{Key: key, Value: value})
		} else {
			orphans = append(orphans, records.Change{Key: key})
		}
		return nil
	})
	if err == nil && d.writer.Submit(orphans...).Wait() != nil {
		d.log.Warn("cannot delete the records of ended prompts' outputs; the next start tries again")
	}
	return err
}

// restoreOutput records a delivered output of an entry that is not queued yet.
func (e *entry) restoreOutput(executed *object) {
	if e.delivered == nil {
		e.delivered = map[string]deliveredOutput{}
	}
	e.delivered[executed.Text("node")] = newDeliveredOutput(executed)
}
