// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
)

// savedRun is the checkpoint with which another pool can follow a prompt on its worker.
type savedRun struct {
	ID     string `json:"id"`     // of the prompt on the worker
	Client string `json:"client"` // the client id to which the worker sends the prompt's frames
	// IsAccepted is false until the worker is known to have the prompt.
	IsAccepted bool        `json:"accepted,omitzero"`
	Replacing  replaceMode `json:"replacing,omitzero"`
	Inputs     placement   `json:"inputs,omitzero"`
	// Continued is the id of the submitted prompt, if a node has queued the present one.
	Continued string `json:"continued,omitzero"`

	// The remaining fields are those of aliases.
	Added          map[string]string `json:"added,omitempty"`
	Classes        map[string]string `json:"classes,omitempty"`
	UsesPackLoader bool              `json:"ours,omitzero"`
	HasPlacement   bool              `json:"said,omitzero"`
	HasOwnFiles    bool              `json:"own,omitzero"`
}

// saveCheckpoint records the run's current prompt id, if the sink is a journal.
func (r *run) saveCheckpoint(ctx context.Context, isAccepted bool) error {
	r.isAccepted = isAccepted
	if r.journal == nil {
		return nil
	}
	a := r.alias
	state, err := json.Marshal(savedRun{
		ID: r.promptID(), Client: r.client, IsAccepted: isAccepted, Replacing: r.mode, Inputs: r.placement, Continued: r.continued,
		Added: a.added, Classes: a.classes, UsesPackLoader: a.usesPackLoader, HasPlacement: a.hasPlacement, HasOwnFiles: a.hasOwnFiles,
	})
	if err != nil {
		return err
	}
	return r.journal.Checkpoint(ctx, state)
}

// adoption is the lease of a prompt that an earlier pool gave to a worker.
type adoption struct {
	pool    *Pool
	worker  string
	state   json.RawMessage
	release sync.Once

	mu          sync.Mutex
	lease       *lease // nil until the worker is connected
	interrupted bool
}

// Adopt implements comfy.Backend. The worker gets no other prompt until the lease is released.
func (p *Pool) Adopt(worker string, state json.RawMessage) comfy.Lease {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.adoptions == nil {
		p.adoptions = map[string]int{}
	}
	p.adoptions[worker]++
	return &adoption{pool: p, worker: worker, state: state}
}

// Worker implements comfy.Lease.
func (a *adoption) Worker() string { return a.worker }

// IsCut implements comfy.Lease.
func (*adoption) IsCut() bool { return false }

// Interrupt implements comfy.Lease.
func (a *adoption) Interrupt() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.interrupted = true
	if a.lease != nil {
		a.lease.Interrupt()
	}
}

// Release implements comfy.Lease.
func (a *adoption) Release() {
	a.release.Do(func() {
		a.mu.Lock()
		l := a.lease
		a.mu.Unlock()
		if l != nil {
			l.Release()
		}
		p := a.pool
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.adoptions[a.worker]--; p.adoptions[a.worker] == 0 {
			delete(p.adoptions, a.worker)
		}
		p.notify()
	})
}

// Run implements comfy.Lease.
func (a *adoption) Run(ctx context.Context, sink comfy.Sink) error {
	var c savedRun
	journal, ok := sink.(comfy.Journal)
	if !ok || json.Unmarshal(a.state, &c) != nil || c.ID == "" {
		return comfy.ErrNotStarted
	}
	l, err := a.awaitWorker(ctx, journal.Prompt(), c.ID)
	switch {
	case err == nil:
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case !c.IsAccepted || errors.Is(err, comfy.ErrWorkerFault):
		return comfy.ErrNotStarted
	default:
		return fmt.Errorf("%w: %s: %w", comfy.ErrWorkerLost, a.worker, err)
	}
	l.setPromptID(c.ID)
	a.mu.Lock()
	if a.lease = l; a.interrupted {
		l.Interrupt()
	}
	a.mu.Unlock()
	r := newRun(l, sink)
	r.setClient(c.Client)
	r.mode, r.isAccepted, r.isAdopted = c.Replacing, c.IsAccepted, true
	r.alias = aliases{added: c.Added, classes: c.Classes, usesPackLoader: c.UsesPackLoader, hasPlacement: c.HasPlacement, hasOwnFiles: c.HasOwnFiles}
	r.placement, r.continued, r.isRetry = c.Inputs, c.Continued, c.Continued != ""
	r.restorePlaced()
	return r.complete(ctx, r.resume(ctx))
}

// awaitWorker returns a lease once the worker is connected. A worker that refuses connections has
// lost the prompt with its process. Any other has Silence plus Grace to connect.
func (a *adoption) awaitWorker(ctx context.Context, prompt *comfy.Prompt, id string) (*lease, error) {
	p := a.pool
	timeout := p.cfg.Silence + p.cfg.Grace
	deadline := time.Now().Add(timeout)
	for {
		p.mu.Lock()
		w, changed := p.workers[a.worker], p.changed
		isLive, isRefused := w != nil && w.live, w != nil && w.refused
		if isLive && w.lease == nil {
			defer p.mu.Unlock()
			return p.newLease(w, prompt), nil
		}
		p.mu.Unlock()
		if !isLive && (isRefused || time.Now().After(deadline)) {
			if w == nil { // it was removed
				return nil, comfy.ErrWorkerFault
			}
			w.abandon(id)
			if isRefused {
				return nil, errors.New("it refuses connections")
			}
			return nil, fmt.Errorf("not reachable for %v", timeout)
		}
		select {
		case <-changed:
		case <-time.After(p.cfg.Poll):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// resume follows an adopted prompt. The worker sends its frames to the earlier pool's client id, so
// this opens a second socket under that id. Without the socket, polling still finds the outcome.
func (r *run) resume(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var listening sync.WaitGroup
	defer listening.Wait()
	defer cancel()
	if s, err := dial(ctx, r.api.http, r.worker.registration.URL, r.client); err != nil {
		r.worker.log.Warn("cannot open the socket of an adopted prompt", "prompt_id", r.prompt.ID, "error", err)
	} else {
		listening.Go(func() {
			defer s.close()
			for {
				f, err := s.read(ctx)
				if err != nil || r.enqueueFrame(ctx, f) != nil {
					return
				}
			}
		})
	}
	r.session = -1 // follow polls at once, as after a reconnection
	return r.follow(ctx)
}

// wasWithdrawn reports whether the messages in a worker's history show an interrupt of an adopted prompt that no client
// has cancelled. An earlier pool withdraws a prompt to run it elsewhere, and a crash or a restore can lose that decision.
func (r *run) wasWithdrawn(messages []json.RawMessage) bool {
	return r.isAdopted && !r.isInterrupted() && slices.ContainsFunc(messages, func(m json.RawMessage) bool {
		pair, _ := asList(m)
		return len(pair) == 2 && string(pair[0]) == `"execution_interrupted"`
	})
}

// replayToJournal gives the journal the frames that an adopted prompt began with.
func (r *run) replayToJournal(kind string, raw json.RawMessage) {
	if data, ok := asObject(raw); ok && r.isAdopted {
		data = r.alias.apply(kind, data.With("prompt_id", quote(r.prompt.ID)))
		r.journal.Recall(comfy.Message{Type: kind, Data: data.JSON()})
	}
}
