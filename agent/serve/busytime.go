// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"sync"
	"time"

	"github.com/distorch/distorch/agent/engine"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// busyClocks counts the time that devices spend computing. Its zero value is ready.
type busyClocks struct {
	mu      sync.Mutex
	devices map[string]*busyClock
}

// busyClock advances during a forward, which may take minutes. A forward's waiting for other nodes
// is known only at its end, so the clock runs at the pace of the previous forward.
type busyClock struct {
	total    time.Duration // accumulated up to the time in updated
	updated  time.Time
	forwards int     // in progress
	pace     float64 // compute time divided by wall time
}

func (c *busyClock) advance(now time.Time) {
	if c.forwards > 0 {
		c.total += time.Duration(c.pace * float64(now.Sub(c.updated)))
	}
	c.updated = now
}

// start counts a forward on devices. stop takes its compute time, or 0 if that is unknown.
func (b *busyClocks) start(devices ...string) (stop func(compute time.Duration)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.devices == nil {
		b.devices = map[string]*busyClock{}
	}
	began := time.Now()
	for _, name := range devices {
		if b.devices[name] == nil {
			b.devices[name] = &busyClock{pace: 1}
		}
		b.devices[name].advance(began)
		b.devices[name].forwards++
	}
	return func(compute time.Duration) {
		b.mu.Lock()
		defer b.mu.Unlock()
		now := time.Now()
		for _, name := range devices {
			c := b.devices[name]
			c.advance(now)
			c.forwards--
			if wall := now.Sub(began); compute > 0 && wall > 0 {
				c.pace = min(1, float64(compute)/float64(wall))
			}
		}
	}
}

// read returns a device's compute time so far.
func (b *busyClocks) read(device string) time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	c := b.devices[device]
	if c == nil {
		return 0
	}
	c.advance(time.Now())
	return c.total
}

// deviceNames returns the devices of this node that compute the stage.
func (h *Hosted) deviceNames() []string {
	st := h.plan.Stages[h.key.stage]
	names := []string{st.Device}
	for _, r := range st.Ranks {
		if r.Device != st.Device {
			names = append(names, r.Device)
		}
	}
	return names
}

// DeviceUsage returns a device's account, loan and compute time.
func (s *Server) DeviceUsage(session engine.Session) *pb.DeviceUsage {
	name := string(session.Device().ID)
	used, _, _ := session.Account()
	u := &pb.DeviceUsage{Name: name, UsedBytes: uint64(used), LentBytes: uint64(s.Lent(name)), BusySeconds: s.clocks.read(name).Seconds()}
	var paired []*Hosted
	s.mu.Lock()
	for _, h := range s.hosted {
		if h.session == session && h.turns != nil {
			paired = append(paired, h)
		}
	}
	s.mu.Unlock()
	for _, h := range paired {
		if h.stage.Idle() {
			u.Idle = append(u.Idle, h.key.deployment)
		}
	}
	return u
}

// nodeUsage returns a sample of the node's usage, or nil if Config.Usage is not set.
func (s *Server) nodeUsage() *pb.NodeUsage {
	if s.cfg.Usage == nil {
		return nil
	}
	u := s.cfg.Usage()
	u.UptimeSeconds, u.InUse = time.Since(s.started).Seconds(), u.InUse || s.usage.hasOpenRuns()
	return u
}

// sessionNames returns the name of a session's device, or no name for nil.
func sessionNames(on engine.Session) []string {
	if on == nil {
		return nil
	}
	return []string{string(on.Device().ID)}
}
