// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/endpoint"
)

const (
	// rerouteAfter is how long a driver must be unreachable before an indirect route is tried.
	// Stages need a moment to notice that their driver has failed.
	rerouteAfter = time.Second
	// directProbeInterval is how often the direct route is probed while an indirect one is in use.
	directProbeInterval = 5 * time.Second
	// routeTTL is how long an unused route is remembered.
	routeTTL = time.Minute
)

// routes holds indirect routes to unreachable coordinators that still drive stages. Two
// coordinators may be partitioned from each other while a third reaches both.
type routes struct {
	mu       sync.Mutex
	indirect map[string]*route // by the coordinator's id
}

type route struct {
	since, used, probed time.Time
	via                 string // the last intermediary that worked; empty before the first
}

// lookup returns a copy of the indirect route to a coordinator, or nil to call it directly.
func (d *routes) lookup(id string, now time.Time) *route {
	d.mu.Lock()
	defer d.mu.Unlock()
	w := d.indirect[id]
	if w == nil || now.Sub(w.used) > routeTTL {
		delete(d.indirect, id)
		return nil
	}
	if w.used = now; now.Sub(w.since) < rerouteAfter {
		return nil
	}
	clone := *w
	return &clone
}

// record notes the result of a direct call. With gone, the coordinator did not answer.
func (d *routes) record(id string, began time.Time, gone bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case !gone:
		delete(d.indirect, id)
	case d.indirect == nil:
		d.indirect = map[string]*route{id: {since: began, used: time.Now()}}
	case d.indirect[id] == nil:
		d.indirect[id] = &route{since: began, used: time.Now()}
	}
}

// change modifies a route if it still exists.
func (d *routes) change(id string, do func(*route)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if w := d.indirect[id]; w != nil {
		do(w)
	}
}

// send sends a forward to the driver with an id: directly or, if that keeps failing, through one of
// the others. It returns endpoint.ErrDriverGone if no route works.
func (d *routes) send(ctx context.Context, id string, others []string, isReachable func(context.Context, string) bool, send func(context.Context, string) (*endpoint.Answer, error)) (*endpoint.Answer, error) {
	began := time.Now()
	current := d.lookup(id, began)
	if current == nil {
		out, err := send(ctx, id)
		d.record(id, began, errors.Is(err, endpoint.ErrDriverGone))
		return out, err
	}
	if began.Sub(current.probed) >= directProbeInterval {
		d.change(id, func(w *route) { w.probed = began })
		call, end := context.WithCancel(ctx)
		var probing sync.WaitGroup
		defer probing.Wait()
		defer end()
		probing.Go(func() {
			if isReachable(call, id) {
				d.record(id, began, false)
			}
		})
	}
	if at := slices.Index(others, current.via); at > 0 {
		others = slices.Concat([]string{current.via}, others[:at], others[at+1:])
	}
	for _, via := range others {
		out, err := send(ctx, via)
		if !errors.Is(err, endpoint.ErrDriverGone) {
			d.change(id, func(w *route) { w.via = via })
			return out, err
		}
	}
	d.record(id, began, false) // the next attempt is direct
	return nil, fmt.Errorf("coordinator %s drives the deployment and is unreachable, directly and through the other coordinators: %w", id, endpoint.ErrDriverGone)
}
