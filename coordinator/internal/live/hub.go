// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package live keeps the objects that GET /v1/watch streams, and tells each reader what changed.
//
// Sources publish objects by kind and id. They run only while the hub has readers. A reader holds
// the state that it last sent instead of a queue of changes, so a slow reader costs no memory and
// delays no source.
//
// coordinator/web and the packages that provide sources import it. It must not import them.
package live

import (
	"bytes"
	"context"
	"encoding/json"
	"log/slog"
	"maps"
	"sync"
	"time"
)

// Publish replaces all objects of one kind. It encodes them as JSON before it returns, and never
// waits for a reader.
type Publish func(kind string, objects map[string]any)

// Source publishes objects when it starts and after every change, until ctx ends.
type Source func(ctx context.Context, publish Publish)

// State is the JSON of objects by kind and id. It is never modified after it was returned.
type State map[string]map[string]json.RawMessage

const (
	// linger is how long sources keep running without a reader, so that a reloaded page finds them.
	linger = 5 * time.Second
	// firstStateTimeout is how long a new reader waits for all sources to publish once.
	firstStateTimeout = 2 * time.Second
)

// Hub owns the published objects. It is safe for concurrent use.
type Hub struct {
	sources []Source
	log     *slog.Logger
	running sync.WaitGroup

	mu      sync.Mutex
	readers int
	current *session    // nil while no source runs
	idle    *time.Timer // stops the current session; nil while there are readers
}

// session is one run of the sources. Hub.mu guards its fields.
type session struct {
	stop     context.CancelFunc
	state    State
	changed  chan struct{} // closed and replaced when state changes
	starting int           // sources that have not published yet
	started  chan struct{} // closed when starting is 0
}

// NewHub returns a hub whose sources are not running.
func NewHub(log *slog.Logger, sources ...Source) *Hub {
	return &Hub{sources: sources, log: log}
}

// Close stops the sources and waits for them. Call it after the last reader has closed.
func (h *Hub) Close() {
	h.mu.Lock()
	h.stopSources()
	h.mu.Unlock()
	h.running.Wait()
}

// join counts a reader, and starts the sources if they are not running.
func (h *Hub) join() *session {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.readers++
	if h.idle != nil {
		h.idle.Stop()
		h.idle = nil
	}
	if h.current == nil {
		h.current = h.startSources()
	}
	return h.current
}

// leave stops the sources some time after the last reader has left.
func (h *Hub) leave() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.readers--; h.readers > 0 || h.current == nil {
		return
	}
	h.idle = time.AfterFunc(linger, func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		if h.readers == 0 {
			h.stopSources()
		}
	})
}

// startSources requires h.mu.
func (h *Hub) startSources() *session {
	ctx, stop := context.WithCancel(context.Background())
	s := &session{stop: stop, state: State{}, changed: make(chan struct{}), starting: len(h.sources), started: make(chan struct{})}
	if s.starting == 0 {
		close(s.started)
	}
	for _, source := range h.sources {
		markStarted := sync.OnceFunc(func() {
			h.mu.Lock()
			defer h.mu.Unlock()
			if s.starting--; s.starting == 0 {
				close(s.started)
			}
		})
		h.running.Go(func() {
			defer markStarted()
			source(ctx, func(kind string, objects map[string]any) {
				h.replace(s, kind, h.encode(kind, objects))
				markStarted()
			})
		})
	}
	return s
}

// stopSources requires h.mu.
func (h *Hub) stopSources() {
	if h.idle != nil {
		h.idle.Stop()
		h.idle = nil
	}
	if h.current != nil {
		h.current.stop()
		h.current = nil
	}
}

func (h *Hub) encode(kind string, objects map[string]any) map[string]json.RawMessage {
	encoded := make(map[string]json.RawMessage, len(objects))
	for id, object := range objects {
		data, err := json.Marshal(object)
		if err != nil {
			h.log.Error("cannot encode an object for the dashboard", "kind", kind, "id", id, "error", err)
			continue
		}
		encoded[id] = data
	}
	return encoded
}

func (h *Hub) replace(s *session, kind string, objects map[string]json.RawMessage) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if old, ok := s.state[kind]; ok && maps.EqualFunc(old, objects, isSameJSON) {
		return
	}
	s.state = maps.Clone(s.state)
	s.state[kind] = objects
	close(s.changed)
	s.changed = make(chan struct{})
}

func isSameJSON(a, b json.RawMessage) bool { return bytes.Equal(a, b) }
