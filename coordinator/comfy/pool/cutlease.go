// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/cut"
)

// absenceInGraces is how long a part waits while none of its workers is connected, in multiples
// of Config.Grace. The default of 5 minutes lets a ComfyUI restart.
const absenceInGraces = 30

// cutLease runs a prompt in parts. It starts with one worker and takes the others from the pool.
// A part holds a worker only while it runs, so split prompts cannot deadlock.
type cutLease struct {
	plan      *cutPlan
	name      string          // of the first worker
	stopped   context.Context // ends at an interrupt, or when a part has failed
	stopParts context.CancelFunc
	release   sync.Once

	mu   sync.Mutex
	held *lease // the first worker's before Run, and the last part's after it; may be nil
}

// leaseFor returns the lease that runs a prompt, starting on the free worker w. The error is
// comfy.ErrBusy if the prompt cannot start there now. The lock is held.
func (p *Pool) leaseFor(w *worker, pr *comfy.Prompt) (comfy.Lease, error) {
	d := &demand{Prompt: pr}
	if p.awaitsPeer(w, d) {
		return nil, comfy.ErrBusy
	}
	packs := p.listStatefulPacks(d)
	if slices.ContainsFunc(packs, func(pack string) bool { return p.isHomeUndecided(pack) || p.cuts.stateful[pack] > 0 }) {
		return nil, comfy.ErrBusy
	}
	if w.hasGivenUp(pr.ID) && p.hasUntriedWorker(pr) {
		return nil, comfy.ErrPassedOn
	}
	if len(packs) == 0 && len(pr.Assigned) == 0 && len(p.unevenness().models) == 0 && len(p.missing(w, d)) == 0 {
		return p.newLease(w, pr), nil
	}
	able, plan, _ := p.findStart(pr, p.liveWorkersLocked()) //nolint:errcheck // an error leaves both empty, and Check reports it
	switch {
	case slices.Contains(able, w) && (plan == nil || plan.isWhole):
		return p.newLease(w, pr), nil
	case plan == nil:
		return nil, comfy.ErrBusy
	}
	// w need not suit the first part: the dispatcher may have chosen it for a similar prompt.
	return p.leaseCut(w, plan)
}

// leaseCut reserves a worker for a split prompt. It returns comfy.ErrBusy while a part of an
// earlier prompt waits for the workers of one of its parts. Without this backpressure a fast
// worker would start every queued prompt, and their values would fill the disk. The lock is held.
func (p *Pool) leaseCut(w *worker, plan *cutPlan) (comfy.Lease, error) {
	awaited := map[string]bool{}
	for _, part := range p.cuts.waiting {
		for _, candidate := range part.candidates() {
			awaited[candidate.registration.Name] = true
		}
	}
	for _, part := range plan.parts {
		if !slices.ContainsFunc(part.Workers, func(name string) bool { return !awaited[name] }) {
			return nil, comfy.ErrBusy
		}
	}
	c := &cutLease{plan: plan, name: w.registration.Name, held: p.newLease(w, plan.demandOf(&plan.parts[0]))}
	for _, n := range plan.demand.stateful {
		p.cuts.stateful[n.pack]++
	}
	c.stopped, c.stopParts = context.WithCancel(context.Background())
	return c, nil
}

// Worker implements comfy.Lease.
func (c *cutLease) Worker() string { return c.name }

// IsCut reports that the prompt's duration says nothing about one worker's speed.
func (c *cutLease) IsCut() bool { return true }

// Interrupt implements comfy.Lease.
func (c *cutLease) Interrupt() { c.stopParts() }

// Release implements comfy.Lease.
func (c *cutLease) Release() {
	c.stopParts()
	if l := c.swapHeld(nil); l != nil {
		l.Release()
	}
	c.release.Do(func() {
		p := c.plan.pool
		p.mu.Lock()
		defer p.mu.Unlock()
		for _, n := range c.plan.demand.stateful {
			p.cuts.stateful[n.pack]--
		}
		if len(c.plan.demand.stateful) > 0 {
			p.notify()
		}
	})
}

// swapHeld replaces the held lease and returns the old one.
func (c *cutLease) swapHeld(next *lease) *lease {
	c.mu.Lock()
	defer c.mu.Unlock()
	l := c.held
	c.held = next
	return l
}

// waitingPart is a part whose inputs are ready and that needs a worker.
type waitingPart struct {
	planner *planner
	part    *cut.Part
	warm    []string    // workers that ran earlier parts of the prompt
	granted chan *lease // gets one lease

	// The pool's lock guards these. workers is valid while the pool's offer is offer.
	workers []*worker
	offer   chan struct{}
}

// candidates returns the part's preferred workers that are connected or, if there is none, all
// others that can run it. The lock is held.
func (wp *waitingPart) candidates() []*worker {
	p := wp.planner.pool
	if wp.offer != p.stale {
		wp.planner.forgetWorkers()
		wp.offer = p.stale
		wp.workers = slices.DeleteFunc(p.liveWorkersLocked(), func(w *worker) bool { return !wp.planner.canRun(w, wp.part) })
	}
	open := slices.DeleteFunc(slices.Clone(wp.workers), func(w *worker) bool { return w.closing })
	isOther := func(w *worker) bool { return !slices.Contains(wp.part.Workers, w.registration.Name) }
	if preferred := slices.DeleteFunc(slices.Clone(open), isOther); len(preferred) > 0 {
		return preferred
	}
	return open
}

// serveWaitingParts gives free workers to waiting parts. It runs before the dispatcher hears of
// a free worker, so a started prompt goes ahead of the queue. The lock is held.
func (p *Pool) serveWaitingParts() {
	p.cuts.waiting = slices.DeleteFunc(p.cuts.waiting, func(wp *waitingPart) bool {
		free := slices.DeleteFunc(wp.candidates(), func(w *worker) bool { return !w.isFree() })
		if len(free) == 0 {
			return false
		}
		warmth := func(w *worker) int { return slices.Index(wp.warm, w.registration.Name) }
		best := slices.MinFunc(free, func(a, b *worker) int {
			return cmp.Or(cmp.Compare(a.foreign, b.foreign), cmp.Compare(warmth(b), warmth(a)), cmp.Compare(a.used, b.used))
		})
		wp.granted <- p.newLease(best, wp.planner.demandOf(wp.part))
		return true
	})
}

// request queues a part for a worker. If held is a suitable lease, the part takes it and request
// reports true. held may be nil.
func (wp *waitingPart) request(held *lease) bool {
	p := wp.planner.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	if held != nil && slices.Contains(wp.candidates(), held.worker) {
		wp.granted <- held
		return true
	}
	p.cuts.waiting = append(p.cuts.waiting, wp)
	p.notify()
	return false
}

// await returns the part's lease. The error is comfy.ErrInterrupted when ctx ends, and
// comfy.ErrWorkerFault when no able worker has been connected for too long.
func (wp *waitingPart) await(ctx context.Context) (*lease, error) {
	p := wp.planner.pool
	tick := time.NewTicker(p.cfg.Grace)
	defer tick.Stop()
	for absent := 0; absent < absenceInGraces; {
		select {
		case l := <-wp.granted:
			return l, nil
		case <-ctx.Done():
			wp.withdraw()
			return nil, comfy.ErrInterrupted
		case <-tick.C:
			p.mu.Lock()
			if absent++; len(wp.candidates()) > 0 {
				absent = 0
			}
			p.mu.Unlock()
		}
	}
	wp.withdraw()
	return nil, fmt.Errorf("%w: no connected worker can run node %s", comfy.ErrWorkerFault, wp.part.Nodes[len(wp.part.Nodes)-1])
}

// withdraw removes the part's request, and releases a lease that was granted meanwhile.
func (wp *waitingPart) withdraw() {
	p := wp.planner.pool
	p.mu.Lock()
	p.cuts.waiting = slices.DeleteFunc(p.cuts.waiting, func(o *waitingPart) bool { return o == wp })
	p.notify()
	p.mu.Unlock()
	select {
	case l := <-wp.granted:
		l.Release()
	default:
	}
}
