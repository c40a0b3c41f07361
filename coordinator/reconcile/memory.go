// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"errors"
	"path"
	"slices"

	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
)

// maxMemoryTrials limits the placements that one Step spends, over all deployments, on finding out how much
// more memory would suffice.
const maxMemoryTrials = 24

// fitWithKernels is placeWithinMemory with a fallback. Offloading needs buffers that placement does not count in
// full. If the plans with offloaded blocks turn out too large, it tries a plan with resident blocks only.
func (w *reconciler) fitWithKernels(out *Plan, in *inputs) (*placement.Plan, placement.Problem, error) {
	best, problem, err := w.placeWithinMemory(out, in)
	if err == nil || in.withheld.isEmpty() || in.spec.isManual() || in.keep != nil || in.spec.Fit == string(placement.FitStrict) {
		return best, problem, err
	}
	all := *in
	all.withheld, all.residentOnly = newWithheldByForm(), true
	if best, problem, residentErr := w.placeWithinMemory(out, &all); residentErr == nil {
		return best, problem, nil
	}
	return best, problem, err
}

// outOfMemoryError returns the error for a deployment that cannot be placed. It reports the memory that is
// really available, although the last search may have withheld some. The additional amount that it suggests
// has been verified by a placement.
func (w *reconciler) outOfMemoryError(out *Plan, in *inputs, err error) error {
	if _, ok := errors.AsType[*placement.InfeasibleError](err); !ok || in.spec.isManual() || len(in.spec.Pins) > 0 {
		return err
	}
	in.withheld = newWithheldByForm()
	form := formPacked
	if in.table.storedIsSmaller || in.table.storage != "" {
		form = formStored
	}
	e := placement.NewInfeasibleError(w.placementProblem(in, form))
	if e.Working > 0 {
		e.LargestSize = w.largestSize(in)
	}
	e.Short = w.sufficientMemory(out, in, e)
	return e
}

// largestSize describes the largest request with which the deployment would fit, or returns "".
func (w *reconciler) largestSize(in *inputs) string {
	if w.trialsLeft == 0 || in.spec.Recorded != nil { // a recorded graph has only one size
		return ""
	}
	params, _ := families.Params(in.model.Arch, in.model.Params) // nil for a file of no known family
	frameStep := planner.UsualRequest(params, path.Base(in.model.Name)).FrameStep
	return planner.LargestSize(in.spec.Workload.Dims, frameStep, func(words map[string]int64) bool {
		w.trialsLeft = max(w.trialsLeft-1, 0) // A search that has begun ends, because its result would otherwise be too small.
		spec := *in.spec
		spec.Workload.Dims = words
		p := draftPlan(&spec, in.barred)
		smaller, err := w.newInputs(&p, &spec, in.barred)
		if err != nil {
			return false
		}
		smaller.isTrial, smaller.limits = true, in.limits
		_, _, err = w.fitInMemory(&p, smaller)
		return err == nil
	})
}

// sufficientMemory returns how much more memory on the node that the refusal names makes the
// deployment fit, or 0 if no amount was found.
func (w *reconciler) sufficientMemory(out *Plan, in *inputs, e *placement.InfeasibleError) placement.Bytes {
	n := w.nodeByLabel(e.ShortNode)
	if n == nil {
		return 0
	}
	try := func(more placement.Bytes) bool {
		if w.trialsLeft == 0 {
			return false
		}
		w.trialsLeft--
		defer n.addMemory(uint64(more))()
		p, t := *out, *in
		t.withheld, t.keep, t.isTrial = newWithheldByForm(), nil, true
		_, _, err := w.fitInMemory(&p, &t)
		return err == nil
	}
	low, high := placement.Bytes(0), roundUpForDisplay(max(e.Short, e.Needs/64))
	if try(high) {
		return high // the minimum by placement's own estimate
	}
	for ok := false; !ok; ok = try(high) {
		if low, high = high, roundUpForDisplay(high*2); high > 4*e.Needs || w.trialsLeft == 0 {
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

// addMemory adds memory to a node's main device until undo is called. The main device is the largest discrete
// GPU or, without one, the largest device.
func (n *Node) addMemory(more uint64) (undo func()) {
	was := *n
	if n.Devices = slices.Clone(n.Devices); len(n.Devices) == 0 {
		return func() { *n = was }
	}
	best := &n.Devices[0]
	for i := range n.Devices {
		d := &n.Devices[i]
		if d.isDiscrete() && !best.isDiscrete() || d.isDiscrete() == best.isDiscrete() && d.Allocatable > best.Allocatable {
			best = d
		}
	}
	for i := range n.Devices { // more RAM benefits all devices that compute in RAM
		if d := &n.Devices[i]; d == best || !d.isDiscrete() && !best.isDiscrete() {
			d.Allocatable += more
		}
	}
	if !best.isDiscrete() && n.HostMemory > 0 {
		if n.Donate == n.HostMemory { // it donates all RAM that its stages leave free
			n.Donate += more
		}
		n.HostMemory += more
	}
	return func() { *n = was }
}
