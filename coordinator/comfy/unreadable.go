// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy/internal/promptcore"
	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	// The dispatcher waits for a body for maxReadWait, or for shortReadWait while prompts are set aside.
	// The read then continues in the background, for at most bodyTimeout.
	maxReadWait   = 2 * time.Second
	shortReadWait = 100 * time.Millisecond
	bodyTimeout   = time.Minute
	// rereadInterval is the time between two reads of a body that is set aside.
	rereadInterval = 10 * time.Second
	// probeInterval is the time between two probes of an unreachable blob store.
	probeInterval = time.Second
	// maxBodyFailures is the number of failed reads after which a started prompt gives its worker back.
	maxBodyFailures = 3
)

// bodyRead is the result of reading a body.
type bodyRead struct {
	body     *body
	err      error
	isOutage bool // err concerns the whole blob store
}

// tryBody makes one attempt to read the body of an entry, for at most bodyTimeout.
func (d *driver) tryBody(ctx context.Context, e *entry) (r bodyRead) {
	if r.body = e.body.Load(); r.body != nil {
		return r
	}
	limited, cancel := context.WithTimeout(ctx, bodyTimeout)
	defer cancel()
	r.body, r.err = d.loadBody(limited, e)
	r.isOutage = d.isOutage(ctx, r.err)
	return r
}

// awaitBody returns the body of a started prompt. It waits while the whole blob store is unreachable,
// because no other prompt could use the worker either.
func (d *driver) awaitBody(e *entry) (*body, error) {
	delay := backoff.Retry{First: firstStoreDelay, Max: maxStoreDelay}
	for failures := 0; ; {
		r := d.tryBody(d.term, e)
		if e.setStall(r.err); !r.isOutage {
			failures++
		}
		if r.err == nil || failures == maxBodyFailures || !delay.Wait(d.term) {
			return r.body, r.err
		}
	}
}

// readPrompt returns a waiting entry's prompt. After an error the next decision differs: either the
// entry is set aside, or nothing starts until the blob store answers again.
func (d *dispatcher) readPrompt(ctx context.Context, e *entry) (*Prompt, error) {
	if b := e.body.Load(); b != nil {
		return b.prompt, nil
	}
	wait := maxReadWait
	d.mu.Lock()
	if len(d.queue.unreadable) > 0 {
		wait = shortReadWait
	}
	d.mu.Unlock()
	done, abandoned := make(chan bodyRead), make(chan struct{})
	d.runs.Go(func() {
		r := d.tryBody(ctx, e)
		select {
		case done <- r:
		case <-abandoned:
			d.applyRead(ctx, e, r)
		}
	})
	select {
	case r := <-done:
		if r.err != nil {
			d.applyRead(ctx, e, r)
			return nil, r.err
		}
		return r.body.prompt, nil
	case <-time.After(wait):
		err := fmt.Errorf("read prompt %s: %s has not answered yet", e.id, d.blobs)
		d.applyRead(ctx, e, bodyRead{err: err})
		close(abandoned)
		return nil, err
	}
}

// applyRead sets a waiting entry aside, or returns it to its place. The prompts of a batch share one
// blob, so the result holds for all of them.
func (d *dispatcher) applyRead(ctx context.Context, e *entry, r bodyRead) {
	if ctx.Err() != nil {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	entries := []*entry{e}
	if e.batch != "" {
		entries = slices.DeleteFunc(d.queue.unsorted(), func(other *entry) bool { return other.batch != e.batch })
	}
	if r.isOutage {
		if d.outage == nil {
			d.log.Warn("cannot read from the blob store; prompts wait", "error", r.err)
		}
		d.outage = r.err
	}
	if r.err == nil || r.isOutage {
		d.step(promptcore.ReadRecovered, entries...)
		return
	}
	if fx := d.step(promptcore.ReadFailed, entries...); fx.isHandled {
		d.log.Warn("cannot read a waiting prompt; other prompts go first", "error", r.err)
	}
	for _, e := range entries {
		if e.life.State() == promptcore.SetAside {
			d.queue.unreadable[e] = r.err
		}
	}
}

// recoverReads ends an outage and retries the prompts that are set aside, until ctx ends.
func (d *dispatcher) recoverReads(ctx context.Context) {
	d.runs.Go(func() {
		for backoff.Sleep(ctx, rereadInterval) {
			d.retryUnreadable(ctx)
		}
	})
	for backoff.Sleep(ctx, probeInterval) {
		d.mu.Lock()
		isDown := d.outage != nil
		d.mu.Unlock()
		if isDown && d.probe(ctx) == nil {
			d.mu.Lock()
			d.outage = nil
			d.mu.Unlock()
			d.wakeUp()
		}
	}
}

// retryUnreadable reads the bodies of the entries that are set aside, and one body of each batch.
func (d *dispatcher) retryUnreadable(ctx context.Context) {
	d.mu.Lock()
	entries := slices.Collect(maps.Keys(d.queue.unreadable))
	d.mu.Unlock()
	slices.SortFunc(entries, before)
	var g errgroup.Group
	g.SetLimit(parallelReads)
	isTried := map[string]bool{}
	for _, e := range entries {
		if ctx.Err() != nil || e.batch != "" && isTried[e.batch] {
			continue
		}
		isTried[e.batch] = true
		g.Go(func() error {
			d.applyRead(ctx, e, d.tryBody(ctx, e))
			return nil
		})
	}
	_ = g.Wait() //nolint:errcheck // no function fails
}
