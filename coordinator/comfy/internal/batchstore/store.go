// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package batchstore persists batches and the outcomes of their prompts.
//
// A batch has a small header record and one outcome byte for each prompt, in records of 512 prompts. These
// fenced records decide what has happened. The definition and the outputs are blobs, which are written
// before the record that refers to them. Each blob is verified when it is read.
//
// Only package comfy imports this package.
package batchstore

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/store/records"
)

// ErrNotFound means that no batch has the id.
var ErrNotFound = errors.New("no such batch")

// recordPrefix starts the keys of all records of this package.
const recordPrefix = "batches/"

// Header is the record of a batch.
type Header struct {
	ID      string    `json:"id"`
	Name    string    `json:"name"`
	Client  string    `json:"client"`
	Key     string    `json:"key"`    // idempotency key, unique for the client
	Digest  string    `json:"digest"` // of the request's content
	Total   int       `json:"total"`
	Created time.Time `json:"created"`
	Ended   time.Time `json:"ended,omitzero"`
	Retries int       `json:"retries,omitempty"`

	// DefinitionDigest is the SHA-256 of the definition. A tombstone may lack it.
	DefinitionDigest string `json:"definition_sha256,omitempty"`

	IsPaused bool `json:"paused,omitempty"`
	// PauseReason says why the coordinator paused the batch. It is empty if a client did.
	PauseReason string `json:"pause_reason,omitempty"`
	// IsCancelled makes every prompt without a recorded outcome a cancelled one.
	IsCancelled bool `json:"cancelled,omitempty"`
	// IsTombstone marks a batch that is deleted or was never completely written. Purge removes it.
	IsTombstone bool `json:"tombstone,omitempty"`
}

// Outcome bytes, as stored.
const (
	pending byte = iota
	done
	failed
	cancelled
)

var outcomes = []batch.Outcome{pending: batch.Pending, done: batch.Done, failed: batch.Failed, cancelled: batch.Cancelled}

// chunkSize is the number of outcomes in a record.
const chunkSize = 512

// state is a batch in memory. Changing header or outcomes takes both write and Store.mu, so either lock
// is enough to read them.
type state struct {
	write    sync.Mutex // held while the batch's records are written
	header   Header
	outcomes []byte
	counts   [cancelled + 1]int

	// Store.mu guards the fields below.
	queued     map[int]bool // prompts that wait or run; true if the prompt is from before a retry
	firstUnfed int          // no pending prompt below this index is missing from the queue
}

func (b *state) set(index int, outcome byte) {
	b.counts[b.outcomes[index]]--
	b.counts[outcome]++
	b.outcomes[index] = outcome
}

func newState(h Header) *state {
	b := &state{header: h, outcomes: make([]byte, h.Total), queued: map[int]bool{}}
	b.counts[pending] = h.Total
	return b
}

// Store has the batches of one dispatcher. It is safe for concurrent use. Methods without a context do
// no I/O and do not wait for any.
type Store struct {
	write func(...records.Change) error
	blobs blobstore.Store

	mu      sync.Mutex
	batches map[string]*state
	garbage []Header // tombstones that Purge has yet to remove
}

// New returns an empty store. write commits records in order, and may fail after some of them.
func New(write func(...records.Change) error, blobs blobstore.Store) *Store {
	return &Store{write: write, blobs: blobs, batches: map[string]*state{}}
}

// Load reads the batches of earlier dispatchers. It reads no blob. If the error matches ErrDamaged,
// it has read all other batches.
func (s *Store) Load(ctx context.Context, from records.Store) (damaged error) {
	stored := map[string][]byte{}
	err := from.List(ctx, recordPrefix, func(key string, value []byte) error {
		stored[key] = slices.Clone(value)
		return nil
	})
	if err != nil {
		return fmt.Errorf("cannot read the batches: %w", err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, value := range stored {
		if strings.Contains(name, ".") {
			continue
		}
		var h Header
		if err := json.Unmarshal(value, &h); err != nil || recordPrefix+h.ID != name || h.Total < 0 || h.Total > batch.MaxPrompts {
			damaged = errors.Join(damaged, fmt.Errorf("the record %s is %w", name, ErrDamaged))
			continue
		}
		if h.IsTombstone {
			s.garbage = append(s.garbage, h)
			continue
		}
		b := newState(h)
		for first := 0; first < h.Total; first += chunkSize {
			chunk := stored[chunkName(h.ID, first)]
			for i, outcome := range chunk[:min(len(chunk), h.Total-first)] {
				b.set(first+i, min(outcome, cancelled))
			}
		}
		b.applyCancellation()
		s.batches[h.ID] = b
	}
	return damaged
}

func (b *state) applyCancellation() {
	for i, outcome := range b.outcomes {
		if b.header.IsCancelled && outcome == pending {
			b.set(i, cancelled)
		}
	}
}

func chunkName(id string, index int) string {
	return recordPrefix + id + "." + strconv.Itoa(index/chunkSize)
}
func blobPrefix(id string) string    { return blobstore.BatchPrefix + id + "/" }
func definitionKey(id string) string { return blobPrefix(id) + "definition" }

// outputKey includes the outcome, so that a deposed dispatcher cannot replace a result with a failure.
func outputKey(id string, index int, outcome batch.Outcome) string {
	return fmt.Sprintf("%s%d.%s", blobPrefix(id), index, outcome)
}

func headerChange(h Header) records.Change {
	value, _ := json.Marshal(h) //nolint:errcheck // Header has only plain fields.
	return records.Change{Key: recordPrefix + h.ID, Value: value}
}

// Create stores a batch under a new id and returns the id. After an error the batch does not exist.
func (s *Store) Create(ctx context.Context, h Header, definition []byte) (string, error) {
	var id [6]byte
	_, _ = rand.Read(id[:]) // never fails
	h.ID, h.DefinitionDigest = hex.EncodeToString(id[:]), digestOf(definition)
	tombstone := Header{ID: h.ID, IsTombstone: true}
	err := s.write(headerChange(tombstone)) // A crash then leaves no blob without a record.
	if err == nil {
		err = blobstore.PutBytes(ctx, s.blobs, definitionKey(h.ID), definition)
	}
	if err == nil {
		err = s.write(headerChange(h))
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil {
		s.garbage = append(s.garbage, tombstone)
		return "", err
	}
	s.batches[h.ID] = newState(h)
	return h.ID, nil
}

// Header returns the header of a batch.
func (s *Store) Header(id string) (Header, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if b := s.batches[id]; b != nil {
		return b.header, true
	}
	return Header{}, false
}

// FindKey returns the client's batch with this idempotency key.
func (s *Store) FindKey(client, key string) (Header, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, b := range s.batches {
		if b.header.Client == client && b.header.Key == key {
			return b.header, true
		}
	}
	return Header{}, false
}

// Statuses returns all batches, the newest first. Running prompts are counted as waiting.
func (s *Store) Statuses() []batch.Status {
	s.mu.Lock()
	defer s.mu.Unlock()
	all := make([]batch.Status, 0, len(s.batches))
	for _, b := range s.batches {
		all = append(all, b.status())
	}
	slices.SortFunc(all, func(a, b batch.Status) int { return cmp.Or(b.Created.Compare(a.Created), strings.Compare(a.ID, b.ID)) })
	return all
}

// Status returns one element of Statuses.
func (s *Store) Status(id string) (batch.Status, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if b := s.batches[id]; b != nil {
		return b.status(), true
	}
	return batch.Status{}, false
}

func (b *state) status() batch.Status {
	h := b.header
	st := batch.Status{
		ID: h.ID, Name: h.Name, Client: h.Client, State: batch.StateRunning, Created: h.Created, Total: h.Total, Retries: h.Retries,
		Waiting: b.counts[pending], Done: b.counts[done], Failed: b.counts[failed], Cancelled: b.counts[cancelled],
	}
	switch {
	case h.IsCancelled:
		st.State = batch.StateCancelled
	case st.Waiting == 0:
		st.State = batch.StateFinished
	case h.IsPaused:
		st.State, st.Problem = batch.StatePaused, h.PauseReason
	}
	return st
}

// Outcome returns the outcome of a prompt. A prompt of an unknown batch counts as cancelled.
func (s *Store) Outcome(id string, index int) batch.Outcome {
	s.mu.Lock()
	defer s.mu.Unlock()
	if b := s.batches[id]; b != nil && index >= 0 && index < len(b.outcomes) {
		return outcomes[b.outcomes[index]]
	}
	return batch.Cancelled
}
