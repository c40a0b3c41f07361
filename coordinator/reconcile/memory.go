// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"errors"
	"slices"

	"github.com/distorch/distorch/placement"
)

// maxMemoryTrials bounds how many placements one Step spends, over all deployments, on finding out
// how much more memory would suffice.
const maxMemoryTrials = 24

// fit is placeWithinMemory. What brings blocks to a device takes memory that placement
// does not count all of; where plans with such blocks come to nothing, one without
// any is tried.
func (w *reconciler) fit(out *Plan, in *inputs) (*placement.Plan, placement.Problem, error) {
	best, problem, err := w.placeWithinMemory(out, in)
	if err == nil || in.cuts.none() || in.spec.manual() || in.keep != nil || in.spec.Fit == string(placement.FitStrict) {
		return best, problem, err
	}
	all := *in
	all.cuts, all.resident = newWithheldByForm(), true
	if best, problem, without := w.placeWithinMemory(out, &all); without == nil {
		return best, problem, nil
	}
	return best, problem, err
}

// outOfMemoryError is the error of a deployment that cannot be placed, by the memory that
// there is: the last try may have done without some. The memory that it says would
// do was tried.
func (w *reconciler) outOfMemoryError(out *Plan, in *inputs, err error) error {
	if _, ok := errors.AsType[*placement.InfeasibleError](err); !ok || in.spec.manual() || len(in.spec.Pins) > 0 {
		return err
	}
	in.cuts = newWithheldByForm()
	form := formPacked
	if in.table.smaller || in.table.storage != "" {
		form = formStored
	}
	e := placement.Refusal(w.problem(in, form))
	e.Short = w.sufficientMemory(out, in, e)
	return e
}

// sufficientMemory returns how much more memory on the node that the refusal names makes the
// deployment fit, or 0 if no amount was found.
func (w *reconciler) sufficientMemory(out *Plan, in *inputs, e *placement.InfeasibleError) placement.Bytes {
	n := w.nodeByLabel(e.ShortNode)
	if n == nil {
		return 0
	}
	try := func(more placement.Bytes) bool {
		if w.trials == 0 {
			return false
		}
		w.trials--
		defer n.enlarge(uint64(more))()
		p, t := *out, *in
		t.cuts, t.keep, t.trial = newWithheldByForm(), nil, true
		_, _, err := w.fit(&p, &t)
		return err == nil
	}
	low, high := placement.Bytes(0), roundUpForDisplay(max(e.Short, e.Needs/64))
	if try(high) {
		return high // the least by placement's own count
	}
	for ok := false; !ok; ok = try(high) {
		if low, high = high, roundUpForDisplay(high*2); high > 4*e.Needs || w.trials == 0 {
			return 0
		}
	}
	for high-low > high/8 {
		middle := roundUpForDisplay(low + (high-low)/2)
		if middle >= high {
			break
		}
		if try(middle) {
			high = middle
		} else {
			low = middle
		}
	}
	return high
}

// roundUpForDisplay rounds a size up to the precision in which it is shown.
func roundUpForDisplay(n placement.Bytes) placement.Bytes {
	digit := placement.Bytes(1)
	for _, unit := range []placement.Bytes{1e3, 1e6, 1e9} {
		if n >= unit {
			digit = unit / 10
		}
	}
	return (n + digit - 1) / digit * digit
}

// enlarge gives a node more memory on the device that computes, a card before the
// processor and the largest first, until it is undone.
func (n *Node) enlarge(more uint64) (undo func()) {
	was := *n
	if n.Devices = slices.Clone(n.Devices); len(n.Devices) == 0 {
		return func() { *n = was }
	}
	best := &n.Devices[0]
	for i := range n.Devices {
		d := &n.Devices[i]
		if d.own() && !best.own() || d.own() == best.own() && d.Allocatable > best.Allocatable {
			best = d
		}
	}
	for i := range n.Devices { // of the RAM, all that compute in it have more
		if d := &n.Devices[i]; d == best || !d.own() && !best.own() {
			d.Allocatable += more
		}
	}
	if !best.own() && n.HostMemory > 0 {
		if n.Donate == n.HostMemory { // it gives what its stages leave
			n.Donate += more
		}
		n.HostMemory += more
	}
	return func() { *n = was }
}
