// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"fmt"
	"slices"
)

// The scheduler lets a prompt overtake earlier ones that cannot start on its worker. Prompts that use the state of one
// node pack must not do that.

// checkStateOrder returns an error if e would overtake a waiting prompt with which it may share state. The error is
// ErrBusy if that prompt only waits for busy workers. d.mu is held.
//
// It compares the first prompts of the demands, so that two demands never wait for each other.
func (d *dispatcher) checkStateOrder(e *entry, worker string) error {
	own := d.queue.demands[e.plan.Demand]
	if len(own.packs) == 0 {
		return nil
	}
	shared := map[string]string{} // a common pack, by each demand that the scheduler has not offered to the worker
	for name, other := range d.queue.demands {
		i := slices.IndexFunc(other.packs, func(pack string) bool { return slices.Contains(own.packs, pack) })
		if i >= 0 && other != own && other.pending > 0 && other.isResolved && !other.mayStartOn(worker) {
			shared[name] = other.packs[i]
		}
	}
	if len(shared) == 0 {
		return nil
	}
	first := e
	for _, other := range d.queue.unsorted() {
		isRelated := other.plan.Demand == e.plan.Demand || shared[other.plan.Demand] != ""
		isActive := !d.queue.held[other.batch] && d.queue.unreadable[other] == nil
		if isRelated && isActive && cmp.Or(cmp.Compare(other.order, first.order), cmp.Compare(other.seq, first.seq)) < 0 {
			first = other
		}
	}
	switch demand := first.plan.Demand; {
	case demand == e.plan.Demand:
		return nil
	case d.queue.demands[demand].problem == "":
		return ErrBusy
	}
	return fmt.Errorf("the earlier prompt %s uses the state of %s too, and cannot start", first.id, shared[first.plan.Demand])
}

// mayStartOn reports whether a worker is a candidate that has not refused the demand.
func (s *demandState) mayStartOn(worker string) bool {
	return !slices.Contains(s.refused, worker) && slices.ContainsFunc(s.candidates, func(c Candidate) bool { return c.Worker == worker })
}

// forgetOrderHolds lets the prompts that checkStateOrder has held be offered again.
func (d *dispatcher) forgetOrderHolds() {
	d.mu.Lock()
	isHeld := d.isOrderHeld
	d.mu.Unlock()
	if isHeld {
		d.forgetRefusals()
	}
}
