// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/distorch/distorch/coordinator/comfy/internal/documents"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/store/records"
)

// maxInlineBytes limits a history entry's document inside its record.
const maxInlineBytes = 64 << 10

// historyStore keeps the history durable. It is safe for concurrent use.
type historyStore struct {
	store *storage

	mu sync.Mutex // guards history
	*history
}

// storedOutcome is the small record of a history entry.
type storedOutcome struct {
	ID       string           `json:"id"`
	Document documents.Digest `json:"document"`
	Size     int64            `json:"size"`
	// Inline replaces Document if the blob store has refused it.
	Inline    jsontext.Value `json:"inline,omitzero"`
	IsOfBatch bool           `json:"of_batch,omitzero"`
}

// storedRecord is the document of a history entry.
type storedRecord struct {
	Item    jsontext.Value `json:"item"`
	Outputs jsontext.Value `json:"outputs"`
	Status  jsontext.Value `json:"status"`
	Meta    jsontext.Value `json:"meta"`

	State    string         `json:"state"`
	Number   jsontext.Value `json:"number"`
	Sequence uint64         `json:"sequence"`
	Created  int64          `json:"created"`
	Began    int64          `json:"began"`
	Ended    int64          `json:"ended"`
	Failure  jsontext.Value `json:"failure,omitzero"`
	Workflow jsontext.Value `json:"workflow,omitzero"`
}

func (r *record) document() []byte {
	j := r.job
	return encodeRecord(storedRecord{
		Item: r.item, Outputs: r.outputs, Status: r.status, Meta: r.meta, State: j.status, Number: j.number, Sequence: j.seq,
		Created: j.created, Began: j.began, Ended: j.ended, Failure: j.failure, Workflow: j.workflow,
	})
}

// change returns the write of the history entry's small record.
func (r *record) change() records.Change {
	return records.Change{Key: sequenceKey(historyPrefix, r.position), Value: encodeRecord(storedOutcome{r.id, r.digest, r.size(), r.inline, r.isOfBatch})}
}

func recordDeletions(all []*record) []records.Change {
	changes := make([]records.Change, len(all))
	for i, r := range all {
		changes[i].Key = sequenceKey(historyPrefix, r.position)
	}
	return changes
}

// restore reads the small records of the history. Their documents are read on demand.
func (h *historyStore) restore(ctx context.Context, background *sync.WaitGroup) error {
	// The history may take half of the capacity, so that it cannot keep prompts out for good.
	h.maxRecordBytes = h.store.records.Capacity(ctx) / 2
	return h.store.records.List(ctx, historyPrefix, func(key string, value []byte) error {
		var stored storedOutcome
		position, err := decodeRecord(historyPrefix, key, value, &stored)
		if err != nil {
			h.store.log.Error("skipping a history entry whose record is damaged; a backup may have it", "error", err)
			return nil
		}
		h.store.historyFolder.Retain(stored.Document)
		h.next = position + 1
		h.insert(&record{
			id: stored.ID, position: position, digest: stored.Document, inline: stored.Inline, storedSize: stored.Size,
			recordSize: records.Change{Key: key, Value: value}.Size(), isOfBatch: stored.IsOfBatch,
		}, background)
		return nil
	})
}

// storeDocument stores the document of a new entry. It is idempotent. If the blob store is full or
// refuses the document, the entry's record holds it, so that the prompt can end and free its worker.
// The workflow is left out if the document is too large for that.
func (h *historyStore) storeDocument(ctx context.Context, r *record) (err error) {
	if r.digest != "" || r.inline != nil {
		return nil
	}
	document := r.document()
	r.digest, err = h.store.putDocument(ctx, h.store.historyFolder, document)
	if err == nil || blobstore.IsOutage(ctx, err) {
		return err
	}
	if len(document) > maxInlineBytes {
		short := *r
		short.item = array(r.job.number, text(r.id), jsontext.Value("{}"), jsontext.Value("{}"), jsontext.Value("[]"))
		if document = short.document(); len(document) > maxInlineBytes {
			return err
		}
	}
	h.store.log.Warn("cannot store a history entry as a blob; storing it in etcd", "prompt_id", r.id, "error", err)
	r.inline = document
	return nil
}

// place gives a new entry its position.
func (h *historyStore) place(r *record) {
	h.mu.Lock()
	defer h.mu.Unlock()
	r.position = h.next
	h.next++
	r.recordSize = r.change().Size()
}

// insert adds a durable entry. It deletes the entries that this displaces in the background.
func (h *historyStore) insert(r *record, background *sync.WaitGroup) {
	h.mu.Lock()
	defer h.mu.Unlock()
	evicted := h.add(r)
	if len(evicted) == 0 {
		return
	}
	receipt := h.store.writer.Submit(recordDeletions(evicted)...)
	background.Go(func() {
		if receipt.Wait() == nil { // otherwise the next server evicts them again
			h.release(evicted)
		}
	})
}

func (h *historyStore) release(all []*record) {
	for _, r := range all {
		h.store.historyFolder.Release(r.digest)
	}
}

// at returns the entry of an id, or nil. Its content may need load.
func (h *historyStore) at(id string) *record {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.history.at(id)
}

// page is history.page. The entries' content may need load.
func (h *historyStore) page(most, offset int) []*record {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.history.page(most, offset)
}

func (h *historyStore) usedRecordBytes() int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.recordBytes
}

// delete durably deletes all entries, or those of some ids. Their results then need no download.
func (h *historyStore) delete(all bool, ids []string) error {
	var doomed []*record
	if all {
		doomed, ids = h.page(-1, 0), nil
	}
	for _, id := range ids {
		if r := h.at(id); r != nil {
			doomed = append(doomed, r)
		}
	}
	if err := h.store.writer.Submit(recordDeletions(doomed)...).Wait(); err != nil {
		return err
	}
	for _, r := range doomed {
		if !r.isOfBatch {
			h.store.files.AbandonResults(r.id)
		}
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, r := range doomed {
		if current := h.history.at(r.id); current != nil && current.position == r.position {
			h.remove(r.id)
		}
	}
	h.release(doomed)
	return nil
}

// load returns an entry with its content, and caches that. It returns nil for a nil entry, and for
// one whose document is lost.
func (h *historyStore) load(ctx context.Context, r *record) (*record, error) {
	if r == nil || r.item != nil {
		return r, nil
	}
	loaded, err := h.read(ctx, r)
	if errors.Is(err, documents.ErrLost) {
		h.store.log.Warn("history entry is lost", "prompt_id", r.id, "error", err)
	} else if err != nil {
		return nil, fmt.Errorf("read the history of prompt %s: %w", r.id, err)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.replace(r, loaded)
	return loaded, nil
}

// loadReadable returns the entries that can be read, with their content. It fails only if the whole
// blob store is unreachable.
func (h *historyStore) loadReadable(ctx context.Context, all []*record) ([]*record, error) {
	var unread []int
	for i, r := range all {
		if r.item == nil {
			unread = append(unread, i)
		}
	}
	err := h.store.readEach(ctx, unread, func(ctx context.Context, i int) (err error) {
		all[i], err = h.load(ctx, all[i])
		return err
	}, func(_ int, err error) {
		h.store.log.Warn("leaving an unreadable entry out of the history", "error", err)
	})
	return slices.DeleteFunc(all, func(r *record) bool { return r == nil }), err
}

// read returns a copy of a restored entry, with its content.
func (h *historyStore) read(ctx context.Context, restored *record) (_ *record, err error) {
	document := []byte(restored.inline)
	if document == nil {
		if document, err = h.store.historyFolder.Get(ctx, restored.digest); err != nil {
			return nil, err
		}
	}
	var d storedRecord
	if err := json.Unmarshal(document, &d, lenientJSON()); err != nil {
		return nil, fmt.Errorf("its document is %w: %w", documents.ErrLost, err)
	}
	r := *restored
	r.item, r.outputs, r.status, r.meta = d.Item, d.Outputs, d.Status, d.Meta
	r.job = job{
		id: r.id, status: d.State, number: d.Number, seq: d.Sequence, created: d.Created, began: d.Began, ended: d.Ended,
		failure: d.Failure, workflow: d.Workflow,
	}
	if outputs, err := readObject(d.Outputs); err == nil {
		r.job.summarise(outputs)
	}
	return &r, nil
}
