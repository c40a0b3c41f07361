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

// pinnedRun is a run without a name. It keeps the pipeline that it began on attached, and fails
// with that pipeline instead of being retried.
type pinnedRun struct {
	pipeline *pipeline
	run      *stageRun
	began    time.Time
	failed   error
	ready    chan error // receives one result for BeginRun; nil afterwards
}

// How long BeginRun waits for a stage that is unresponsive, and for one that another coordinator
// drives. An idle coordinator detaches within the second time.
const (
	slowAttach   = 5 * time.Second
	drivenAttach = 20 * time.Second
)

// fail records the run's first error and reports the error to a waiting BeginRun.
func (h *pinnedRun) fail(why error) {
	if h.failed == nil {
		h.failed = why
	}
	h.notify(why)
}

func (h *pinnedRun) notify(err error) {
	if h.ready != nil {
		h.ready <- err
		h.ready = nil
	}
}

// pinRun pins a run to the first loaded pipeline. ready receives nil when every stage has accepted
// the run, or an error.
func (o *owner) pinRun(b *runParameters, ready chan error) {
	i := slices.IndexFunc(o.newest, func(p *pipeline) bool { return p.loaded && !p.isOnDemand() })
	if i < 0 || o.epoch() != b.deployment.Plan.Epoch {
		ready <- fmt.Errorf("deployment %s is being placed again; start the run when it is ready", o.name)
		return
	}
	p := o.newest[i]
	st, err := p.ensureRun(&b.Forward, 0)
	if err != nil {
		ready <- err
		return
	}
	o.pinned[b.runKey()] = &pinnedRun{pipeline: p, run: st, began: time.Now(), ready: ready}
	o.step(runcore.Hold{Run: b.runKey()})
	o.sendReady(p)
}

// handlePlanFailure ends the runs that are tied to a failed plan, and remembers the error for the
// callers that keep waiting. Runs that began less than grace ago keep waiting.
func (o *owner) handlePlanFailure(p *pipeline, why error, grace time.Duration) {
	for _, key := range slices.Sorted(maps.Keys(o.pinned)) {
		if h := o.pinned[key]; h.pipeline == p && !(h.ready != nil && time.Since(h.began) < grace) {
			h.fail(why)
		}
	}
	o.failCalls(func(c *call) bool {
		h := o.pinned[c.key.Run]
		return h != nil && h.failed != nil
	}, why)
	for _, c := range o.calls {
		c.lastErr = why
	}
}

// endRun ends a run and its calls, on every plan.
func (o *owner) endRun(key string) {
	o.failCalls(func(c *call) bool { return c.key.Run == key }, errEnded)
	for _, p := range o.plans {
		p.removeRuns(func(_ string, st *stageRun) bool { return st.run == key })
	}
	if h := o.pinned[key]; h != nil {
		h.fail(errEnded)
		delete(o.pinned, key)
	}
	o.step(runcore.End{Run: key})
}
