// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"container/list"
	"encoding/json/jsontext"

	"github.com/distorch/distorch/coordinator/comfy/internal/documents"
)

// record is a prompt that is done, as GET /history shows it.
type record struct {
	id      string
	item    jsontext.Value // [number, prompt_id, prompt, extra_data, outputs_to_execute]
	outputs jsontext.Value // by node
	status  jsontext.Value
	meta    jsontext.Value // by node
	job     job
	// isOfBatch means that a batch lists its files too, so they still await their download when it is deleted.
	isOfBatch bool

	position   uint64           // orders the history
	digest     documents.Digest // of its document; empty if the document is inline
	inline     jsontext.Value   // its document, if the blob store has refused it
	recordSize int64            // bytes of its small record
	storedSize int64            // size of a restored entry, whose item is nil until historyStore.load has read it
}

// pieces returns the entry as GET /history shows it.
func (r *record) pieces() pieces {
	return pieces{[]byte(`{"prompt":`), r.item, []byte(`,"outputs":`), r.outputs, []byte(`,"status":`), r.status, []byte(`,"meta":`), r.meta, []byte("}")}
}

func (r *record) size() int64 {
	if r.storedSize > 0 {
		return r.storedSize
	}
	return int64(len(r.id) + len(r.item) + len(r.outputs) + len(r.status) + len(r.meta) + len(r.job.failure) + len(r.job.preview))
}

// history keeps the last records, within a number and a sum of bytes.
type history struct {
	most           int
	mostBytes      int64
	maxRecordBytes int64 // 0: no limit

	order       *list.List // of *record, oldest first
	byID        map[string]*list.Element
	bytes       int64
	recordBytes int64
	next        uint64 // position of the next record
}

func newHistory(most int, mostBytes int64) *history {
	return &history{most: most, mostBytes: mostBytes, order: list.New(), byID: map[string]*list.Element{}}
}

// add inserts a record by its position. It returns the records that it replaces or evicts.
func (h *history) add(r *record) (evicted []*record) {
	if old, ok := h.byID[r.id]; ok {
		evicted = append(evicted, h.drop(old))
	}
	added := h.order.PushBack(r)
	for added.Prev() != nil && recordOf(added.Prev()).position > r.position {
		h.order.MoveBefore(added, added.Prev())
	}
	h.byID[r.id] = added
	h.bytes += r.size()
	h.recordBytes += r.recordSize
	for h.order.Len() > 1 && h.isOverLimit() {
		evicted = append(evicted, h.drop(h.order.Front()))
	}
	return evicted
}

func (h *history) isOverLimit() bool {
	return h.order.Len() > h.most || h.bytes > h.mostBytes || h.maxRecordBytes > 0 && h.recordBytes > h.maxRecordBytes
}

func recordOf(e *list.Element) *record {
	r, _ := e.Value.(*record)
	return r
}

func (h *history) drop(e *list.Element) *record {
	r := recordOf(e)
	h.order.Remove(e)
	delete(h.byID, r.id)
	h.bytes -= r.size()
	h.recordBytes -= r.recordSize
	return r
}

func (h *history) remove(id string) {
	if e, ok := h.byID[id]; ok {
		h.drop(e)
	}
}

// replace puts a loaded record in the place of its restored one, if that is still there.
// A nil loaded record changes nothing.
func (h *history) replace(restored, loaded *record) {
	if e, ok := h.byID[restored.id]; ok && loaded != nil && recordOf(e) == restored {
		e.Value = loaded
	}
}

func (h *history) at(id string) *record {
	e, ok := h.byID[id]
	if !ok {
		return nil
	}
	return recordOf(e)
}

// page is the records from offset on, counted from the oldest; most < 0 is all of
// them. A negative offset with most is the last most of them.
func (h *history) page(most, offset int) []*record {
	if offset < 0 && most >= 0 {
		offset = h.order.Len() - most
	}
	var out []*record
	i := 0
	for e := h.order.Front(); e != nil && (most < 0 || len(out) < max(most, 1)); e = e.Next() {
		if i >= offset {
			out = append(out, recordOf(e))
		}
		i++
	}
	return out
}
