// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/runcore"
)

// hold is a run without a name. It keeps the plan attached that it began on, and ends
// with it.
type hold struct {
	placed *placed
	staged *staged
	began  time.Time
	failed error
	ready  chan error // takes one answer for who began it; nil when it has that
}

// How long who begins a run waits for a stage that says nothing, and for one that another
// coordinator drives: without forwards that one lets go of it before.
const (
	slowAttach   = 5 * time.Second
	drivenAttach = 20 * time.Second
)

// fail is the end of the run's plan.
func (h *hold) fail(why error) {
	if h.failed == nil {
		h.failed = why
	}
	h.tell(why)
}

func (h *hold) tell(err error) {
	if h.ready != nil {
		h.ready <- err
		h.ready = nil
	}
}

// hold keeps a plan attached for a run; ready learns when every stage has taken it.
func (o *owner) hold(b *runParameters, ready chan error) {
	i := slices.IndexFunc(o.newest, func(p *placed) bool { return p.loaded })
	if i < 0 || o.epoch() != b.deployment.Plan.Epoch {
		ready <- fmt.Errorf("deployment %s is being placed again; start the run when it is ready", o.name)
		return
	}
	p := o.newest[i]
	st, err := p.stage(b.key(), b.Dims, "")
	if err != nil {
		ready <- err
		return
	}
	o.holds[b.key()] = &hold{placed: p, staged: st, began: time.Now(), ready: ready}
	o.step(runcore.Hold{Run: b.key()})
	o.launch(p)
}

// handlePlanFailure ends the runs that are tied to a failed plan, and remembers the error for the
// callers that keep waiting. Runs that began less than grace ago keep waiting.
func (o *owner) handlePlanFailure(p *placed, why error, grace time.Duration) {
	for _, key := range slices.Sorted(maps.Keys(o.holds)) {
		if h := o.holds[key]; h.placed == p && !(h.ready != nil && time.Since(h.began) < grace) {
			h.fail(why)
		}
	}
	o.finish(func(c *call) bool {
		h := o.holds[c.key.Run]
		return h != nil && h.failed != nil
	}, why)
	for _, c := range o.calls {
		c.last = why
	}
}

// endRun ends a run and its calls, on every plan.
func (o *owner) endRun(key string) {
	o.finish(func(c *call) bool { return c.key.Run == key }, errEnded)
	for _, p := range o.plans {
		p.unstage(func(_ string, st *staged) bool { return st.run == key })
	}
	if h := o.holds[key]; h != nil {
		h.fail(errEnded)
		delete(o.holds, key)
	}
	o.step(runcore.End{Run: key})
}
