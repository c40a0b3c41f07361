// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"slices"

	json "github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy/internal/documents"
	"github.com/distorch/distorch/internal/farm/records"
)

// storedOutcome is the small record of a history entry.
type storedOutcome struct {
	ID       string           `json:"id"`
	Document documents.Digest `json:"document"`
	Size     int64            `json:"size"`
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
	return records.Change{Key: sequenceKey(historyPrefix, r.position), Value: encodeRecord(storedOutcome{r.id, r.digest, r.size()})}
}

// restoreHistory reads the small records of the history. Their documents are read on demand.
func (s *Server) restoreHistory(ctx context.Context) error {
	// The history may take half of the capacity, so that it cannot keep prompts out for good.
	capacity := s.cfg.Records.Capacity(ctx)
	s.mu.Lock()
	s.history.maxRecordBytes = capacity / 2
	s.mu.Unlock()
	return s.cfg.Records.List(ctx, historyPrefix, func(key string, value []byte) error {
		var stored storedOutcome
		position, err := decodeRecord(historyPrefix, key, value, &stored)
		if err != nil {
			return err
		}
		s.historyFolder.Retain(stored.Document)
		s.mu.Lock()
		defer s.mu.Unlock()
		s.history.next = position + 1
		s.addRecord(&record{
			id: stored.ID, position: position, digest: stored.Document, storedSize: stored.Size,
			recordSize: records.Change{Key: key, Value: value}.Size(),
		})
		return nil
	})
}

// addRecord adds an entry to the history and deletes the entries that it displaces. s.mu is held.
func (s *Server) addRecord(r *record) {
	evicted := s.history.add(r)
	if s.cfg.Records == nil || len(evicted) == 0 {
		return
	}
	receipt := s.writer.Submit(recordDeletions(evicted)...)
	s.runs.Go(func() {
		if receipt.Wait() == nil { // otherwise the next server evicts them again
			s.releaseRecords(evicted)
		}
	})
}

func recordDeletions(all []*record) []records.Change {
	changes := make([]records.Change, len(all))
	for i, r := range all {
		changes[i].Key = sequenceKey(historyPrefix, r.position)
	}
	return changes
}

func (s *Server) releaseRecords(all []*record) {
	for _, r := range all {
		s.historyFolder.Release(r.digest)
	}
}

// deleteHistory durably deletes all history entries, or those of some ids.
func (s *Server) deleteHistory(all bool, ids []string) error {
	s.mu.Lock()
	var doomed []*record
	if all {
		doomed, ids = s.history.page(-1, 0), nil
	}
	for _, id := range ids {
		if r := s.history.at(id); r != nil {
			doomed = append(doomed, r)
		}
	}
	s.mu.Unlock()
	if err := s.writer.Submit(recordDeletions(doomed)...).Wait(); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range doomed {
		if current := s.history.at(r.id); current != nil && current.position == r.position {
			s.history.remove(r.id)
		}
	}
	s.releaseRecords(doomed)
	return nil
}

// loadRecords returns history entries with their content, and caches it. It leaves out nil entries
// and those whose document is lost. s.mu must not be held.
func (s *Server) loadRecords(ctx context.Context, all ...*record) ([]*record, error) {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(parallelReads)
	for i, r := range all {
		if r == nil || r.item != nil {
			continue
		}
		g.Go(func() (err error) {
			all[i], err = s.readRecord(ctx, r)
			if err != nil && !errors.Is(err, documents.ErrLost) {
				return fmt.Errorf("read the history of prompt %s: %w", r.id, err)
			}
			if err != nil {
				s.log.Warn("history entry is lost", "prompt_id", r.id, "error", err)
			}
			s.mu.Lock()
			defer s.mu.Unlock()
			s.history.replace(r, all[i])
			return nil
		})
	}
	err := g.Wait()
	return slices.DeleteFunc(all, func(r *record) bool { return r == nil }), err
}

// readRecord returns a copy of a restored history entry, with its content.
func (s *Server) readRecord(ctx context.Context, restored *record) (*record, error) {
	document, err := s.historyFolder.Get(ctx, restored.digest)
	if err != nil {
		return nil, err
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
