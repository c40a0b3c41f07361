// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelcache

import (
	"maps"
	"slices"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// recentDuration is how long an idle entry counts as recently used. It covers the text encoding and decoding between
// two samplings of a queue.
const recentDuration = 30 * time.Second

// recentUntil returns when an idle entry stops counting as recently used.
func (cl *Cache) recentUntil(entry string) time.Time {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	since, isIdle := cl.idleSince[entry]
	if !isIdle { // Its claim has just ended.
		since = time.Now()
	}
	return since.Add(recentDuration)
}

// hasOtherUse reports whether another program uses a GPU of the cluster.
func hasOtherUse(st *store.State) bool {
	for _, e := range st.Nodes {
		if slices.ContainsFunc(e.Value.GetDevices(), func(d *pb.Device) bool { return d.GetOtherUse() != "" }) {
			return true
		}
	}
	return false
}

// observeIdle records since when each deployment has had no claim. It needs cl.mu.
func (cl *Cache) observeIdle(st *store.State, now time.Time) {
	maps.DeleteFunc(cl.idleSince, func(name string, _ time.Time) bool { return st.Specs[name].Value == nil })
	for name := range st.Specs {
		if _, isIdle := cl.idleSince[name]; !isIdle {
			cl.idleSince[name] = now
		}
	}
	for of := range st.Claims {
		delete(cl.idleSince, of.Of)
	}
}

// expiryOf returns when an entry must leave its GPUs. ok is false if it is in use or holds no GPU memory.
func (cl *Cache) expiryOf(st *store.State, entry string) (at time.Time, ok bool) {
	p := st.Plans[entry].Value
	isOnGPU := p.GetEviction() != nil || slices.ContainsFunc(store.Seats(p), func(s store.Seat) bool { return s.GetDevice() != "cpu" })
	if cl.IdleTimeout == 0 || !isOnGPU || isFreed(st, entry, false) {
		return at, false
	}
	cl.mu.Lock()
	defer cl.mu.Unlock()
	since, ok := cl.idleSince[entry]
	return since.Add(cl.IdleTimeout), ok
}

// NextExpiry returns a channel that fires when the next idle entry must leave its GPUs, or nil.
func (cl *Cache) NextExpiry(st *store.State) <-chan time.Time {
	var waits []time.Duration
	isGPUWanted := hasOtherUse(st)
	for _, entry := range cl.entries(st) {
		if wait := time.Until(cl.recentUntil(entry)); isGPUWanted && wait > 0 {
			waits = append(waits, wait)
		}
		if at, ok := cl.expiryOf(st, entry); ok && time.Now().Before(at) {
			waits = append(waits, time.Until(at))
		}
	}
	if len(waits) == 0 {
		return nil
	}
	return time.After(slices.Min(waits))
}
