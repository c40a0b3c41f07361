// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	json "github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"github.com/distorch/distorch/coordinator/comfy/internal/documents"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/farm/records"
	"github.com/distorch/distorch/internal/farm/schedule"
)

// Keys of the queue's records. The prefixes are followed by a sequence number.
const (
	promptsPrefix = "prompts/"
	historyPrefix = "history/" // also in the blob store
	statePrefix   = "state/"
	numberKey     = statePrefix + "number" // of the next prompt
	pausedKey     = statePrefix + "paused" // exists while the queue is paused
	sweepKey      = statePrefix + "sweep"  // written only to test the fence

	bodiesPrefix = "bodies/" // in the blob store
)

const (
	digestBytes = 64
	// maxToldBytes bounds the delivered outputs in a record. An output beyond it is delivered
	// again if the coordinator restarts during its prompt.
	maxToldBytes = 64 << 10

	firstStoreDelay = 100 * time.Millisecond
	maxStoreDelay   = 5 * time.Second
)

// errTermEnded is the error of a write during which the server stopped. Its outcome is unknown.
var errTermEnded = errors.New("the coordinator stopped dispatching, and the change may or may not be stored")

// storedEntry is the record of a pending or running prompt.
type storedEntry struct {
	ID       string           `json:"id"`
	Number   jsontext.Value   `json:"number"`
	Owner    string           `json:"owner,omitzero"`
	Client   *string          `json:"client,omitzero"`
	Created  int64            `json:"created"` // Unix time in ms
	Size     int64            `json:"size"`
	Body     documents.Digest `json:"body,omitzero"`
	Batch    string           `json:"batch,omitzero"`
	Index    int              `json:"index,omitzero"`
	Demand   string           `json:"demand"`
	Work     schedule.Work    `json:"work"`
	Workflow jsontext.Value   `json:"workflow,omitzero"`
	NeedsKey bool             `json:"needs_key,omitzero"`

	Attempts    int                       `json:"attempts,omitzero"`
	Interrupted bool                      `json:"interrupted,omitzero"`
	Retries     int                       `json:"retries,omitzero"`
	Worker      string                    `json:"worker,omitzero"`
	Checkpoint  jsontext.Value            `json:"checkpoint,omitzero"`
	Told        map[string]jsontext.Value `json:"told,omitzero"`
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

// change returns the write of the entry's record. s.mu is held, unless the entry is not queued yet.
func (e *entry) change() records.Change {
	stored := storedEntry{
		ID: e.id, Number: e.number, Owner: e.owner, Created: e.created.UnixMilli(), Size: e.size, Body: e.digest,
		Batch: e.batch, Index: e.index, Demand: e.demand, Work: e.work, Workflow: e.workflow, NeedsKey: e.needsKey,
		Attempts: e.attempts, Interrupted: e.interrupted, Retries: e.retries, Worker: e.worker, Checkpoint: jsontext.Value(e.checkpoint),
	}
	if e.hasClient {
		stored.Client = &e.client
	}
	if len(e.delivered) > 0 {
		stored.Told = map[string]jsontext.Value{}
		free := maxToldBytes
		for _, node := range slices.Sorted(maps.Keys(e.delivered)) {
			if message := e.delivered[node].JSON(); len(message) <= free {
				stored.Told[node] = message
				free -= len(message)
			}
		}
	}
	return records.Change{Key: sequenceKey(promptsPrefix, e.seq), Value: encodeRecord(stored)}
}

// decodeEntry reverts entry.change.
func decodeEntry(key string, value []byte) (*entry, error) {
	var stored storedEntry
	seq, err := decodeRecord(promptsPrefix, key, value, &stored)
	if err != nil {
		return nil, err
	}
	e := &entry{
		id: stored.ID, number: stored.Number, order: numberOrder(stored.Number), seq: seq, owner: stored.Owner,
		created: time.UnixMilli(stored.Created), size: stored.Size, digest: stored.Body, batch: stored.Batch, index: stored.Index,
		demand: stored.Demand, work: stored.Work, workflow: stored.Workflow, needsKey: stored.NeedsKey,
		attempts: stored.Attempts, interrupted: stored.Interrupted, retries: stored.Retries, worker: stored.Worker, checkpoint: []byte(stored.Checkpoint),
		recordSize: records.Change{Key: key, Value: value}.Size(),
	}
	if stored.Client != nil {
		e.client, e.hasClient = *stored.Client, true
	}
	for node, message := range stored.Told {
		if o, err := readObject(message); err == nil {
			e.markDelivered(node, o)
		}
	}
	return e, nil
}

// deletions returns the changes that delete the records of entries.
func deletions(entries []*entry) []records.Change {
	changes := make([]records.Change, len(entries))
	for i, e := range entries {
		changes[i].Key = sequenceKey(promptsPrefix, e.seq)
	}
	return changes
}

// retry calls fn with exponential backoff until it succeeds. It fails only when ctx has ended.
func (s *Server) retry(ctx context.Context, what string, fn func() error) error {
	delay := backoff.Retry{First: firstStoreDelay, Max: maxStoreDelay}
	for {
		err := fn()
		if err == nil {
			return nil
		}
		if ctx.Err() == nil {
			s.log.Warn("cannot use the queue's storage; retrying", "operation", what, "error", err)
		}
		if !delay.Wait(ctx) {
			return err
		}
	}
}

// saveRunning persists the entry of a run, and retries until ctx ends.
func (s *Server) saveRunning(ctx context.Context, e *entry) error {
	if s.cfg.Records == nil {
		return nil
	}
	return s.retry(ctx, "record prompt "+e.id, func() error {
		s.mu.Lock()
		receipt := s.writer.Submit(e.change())
		s.mu.Unlock()
		return receipt.Wait()
	})
}

// setPaused durably stops or resumes the starting of prompts. Running prompts continue.
func (s *Server) setPaused(isPaused bool) error {
	s.pauseMu.Lock()
	defer s.pauseMu.Unlock()
	change := records.Change{Key: pausedKey}
	if isPaused {
		change.Value = []byte("true")
	}
	if err := s.writer.Submit(change).Wait(); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.paused = isPaused
	s.wakeUp()
	return nil
}
