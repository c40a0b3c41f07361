// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/comfy/internal/documents"
	"github.com/distorch/distorch/coordinator/comfy/internal/promptcore"
	"github.com/distorch/distorch/coordinator/farm/schedule"
	"github.com/distorch/distorch/store/records"
)

// Keys of the queue's records. The prefixes are followed by a sequence number.
const (
	promptsPrefix = "prompts/"
	historyPrefix = "history/" // also in the blob store
	statePrefix   = "state/"
	numberKey     = statePrefix + "number" // of the next prompt
	routesKey     = statePrefix + "routes" // the allowed prefixes of node packs' routes
	pausedKey     = statePrefix + "paused" // exists while the queue is paused
	sweepKey      = statePrefix + "sweep"  // written only to test the fence

	bodiesPrefix = "bodies/" // in the blob store
)

const digestBytes = 64

// storedOutput is the record of a delivered output.
type storedOutput struct {
	Prompt   string         `json:"prompt"`
	Executed jsontext.Value `json:"executed"`
}

// storedEntry is the record of a pending or running prompt.
type storedEntry struct {
	ID        string           `json:"id"`
	Number    jsontext.Value   `json:"number"`
	Owner     string           `json:"owner,omitzero"`
	FileOwner string           `json:"file_owner,omitzero"`
	Client    *string          `json:"client,omitzero"`
	Created   int64            `json:"created"` // Unix time in ms
	Size      int64            `json:"size"`
	Body      documents.Digest `json:"body,omitzero"`
	Batch     string           `json:"batch,omitzero"`
	Index     int              `json:"index,omitzero"`
	Demand    string           `json:"demand"`
	Work      schedule.Work    `json:"work"`
	Workflow  jsontext.Value   `json:"workflow,omitzero"`
	NeedsKey  bool             `json:"needs_key,omitzero"`

	Attempts    int            `json:"attempts,omitzero"`
	Interrupted bool           `json:"interrupted,omitzero"`
	Retries     int            `json:"retries,omitzero"`
	Worker      string         `json:"worker,omitzero"`
	Checkpoint  jsontext.Value `json:"checkpoint,omitzero"`
}

func sequenceKey(prefix string, n uint64) string { return fmt.Sprintf("%s%012x", prefix, n) }

// decodeRecord reads a record's value into v, and returns the sequence number in its key.
func decodeRecord(prefix, key string, value []byte, v any) (uint64, error) {
	n, err := strconv.ParseUint(strings.TrimPrefix(key, prefix), 16, 64)
	if err == nil {
		err = json.Unmarshal(value, v, lenientJSON())
	}
	if err != nil {
		return 0, fmt.Errorf("decode the queue's record %s: %w", key, err)
	}
	return n, nil
}

// encodeRecord returns the JSON of a value whose raw parts have been validated.
func encodeRecord(v any) []byte {
	value, err := json.Marshal(v, lenientJSON())
	if err != nil {
		panic(fmt.Sprintf("encode %T: %v", v, err))
	}
	return value
}

// change returns the write of the entry's record. driver.mu is held, unless the entry is not queued yet.
func (e *entry) change() records.Change {
	return records.Change{Key: sequenceKey(promptsPrefix, e.seq), Value: encodeRecord(e.stored())}
}

// interruptedChange is change for an entry that has been interrupted.
func (e *entry) interruptedChange() records.Change {
	stored := e.stored()
	stored.Interrupted, stored.Retries = true, *e.interruptedAtRetry
	return records.Change{Key: sequenceKey(promptsPrefix, e.seq), Value: encodeRecord(stored)}
}

func (e *entry) stored() storedEntry {
	stored := storedEntry{
		ID: e.id, Number: e.number, Owner: e.owner, FileOwner: e.fileOwner, Created: e.created.UnixMilli(), Size: e.size, Body: e.digest,
		Batch: e.batch, Index: e.index, Demand: e.demand, Work: e.work, Workflow: e.workflow, NeedsKey: e.needsKey,
		Attempts: e.life.Attempts(), Worker: e.worker, Checkpoint: jsontext.Value(e.checkpoint),
	}
	if e.hasClient {
		stored.Client = &e.client
	}
	return stored
}

// decodeEntry reverts entry.change. It also returns the input of promptcore.Restore.
func decodeEntry(key string, value []byte) (*entry, promptcore.Record, error) {
	var stored storedEntry
	seq, err := decodeRecord(promptsPrefix, key, value, &stored)
	if err != nil {
		return nil, promptcore.Record{}, err
	}
	e := &entry{
		id: stored.ID, number: stored.Number, order: numberOrder(stored.Number), seq: seq, owner: stored.Owner, fileOwner: stored.FileOwner,
		created: time.UnixMilli(stored.Created), size: stored.Size, digest: stored.Body, batch: stored.Batch, index: stored.Index,
		demand: stored.Demand, work: stored.Work, workflow: stored.Workflow, needsKey: stored.NeedsKey,
		worker: stored.Worker, checkpoint: []byte(stored.Checkpoint),
		recordSize: records.Change{Key: key, Value: value}.Size(),
	}
	if stored.Client != nil {
		e.client, e.hasClient = *stored.Client, true
	}
	if stored.Interrupted {
		e.interruptedAtRetry = new(stored.Retries)
	}
	return e, promptcore.Record{
		Attempts: stored.Attempts, IsInterrupted: stored.Interrupted, IsAdoptable: len(stored.Checkpoint) > 0,
		IsKeyLost: stored.NeedsKey && stored.Batch == "", // a batch gets its key back if it is sent again
	}, nil
}

// deletions returns the changes that delete the records of entries that do not run. The records of their outputs
// come last, because those may need further transactions.
func deletions(entries []*entry) []records.Change {
	changes := make([]records.Change, len(entries))
	for i, e := range entries {
		changes[i].Key = sequenceKey(promptsPrefix, e.seq)
	}
	for _, e := range entries {
		for key := range e.outputs.sizes {
			changes = append(changes, records.Change{Key: key})
		}
	}
	return changes
}

// setPaused durably stops or resumes the starting of prompts. Running prompts continue.
func (d *driver) setPaused(isPaused bool) error {
	d.pauseMu.Lock()
	defer d.pauseMu.Unlock()
	change := records.Change{Key: pausedKey}
	if isPaused {
		change.Value = []byte("true")
	}
	if err := d.writer.Submit(change).Wait(); err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.paused = isPaused
	d.wakeUp()
	return nil
}
