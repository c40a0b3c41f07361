// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/stage"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// busyTimer measures the time during which at least one of several overlapping writes is under way.
type busyTimer struct {
	mu     sync.Mutex
	active int
	since  time.Time
	total  time.Duration
}

func (b *busyTimer) start() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.active++; b.active == 1 {
		b.since = time.Now()
	}
}

func (b *busyTimer) stop() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.active--; b.active == 0 {
		b.total += time.Since(b.since)
	}
}

// elapsed returns the time so far, including writes that are still under way.
func (b *busyTimer) elapsed() time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.active > 0 {
		return b.total + time.Since(b.since)
	}
	return b.total
}

// reportDone sends a follower's timing to the leader. The follower calls it before it waits for its
// last writes, so that the timing usually arrives before the leader ends the forward.
func (s *session) reportDone(attempt uint64, res group.Result, x *exchange, stalled time.Duration) {
	s.sendEvent(&pb.MeetEvent{Event: &pb.MeetEvent_Done{Done: &pb.MemberDone{
		Attempt: attempt, Compute: durationpb.New(res.Compute - res.Waited), Waiting: durationpb.New(res.Waited),
		WeightsNanos: int64(stalled), SendingNanos: int64(x.sending.elapsed()),
	}}})
}

// stalled returns for how long a stage has waited for offloaded weights so far.
func stalled(st *stage.Stage) time.Duration {
	traffic := st.Traffic()
	return traffic.Total().Stall
}

// recordFollower records a follower's report, which has just arrived. The caller holds Group.mu.
func (t *attempt) recordFollower(member int, d *pb.MemberDone) {
	compute, waiting := d.Compute.AsDuration(), d.Waiting.AsDuration()
	t.recordTiming(member, timing{compute, waiting}, time.Duration(d.SendingNanos))
	if len(t.devices) < len(t.group.peers) {
		t.devices = append(t.devices, stage.DeviceTime{
			Member: member, Ended: time.Now(), Elapsed: compute + waiting,
			Weights: time.Duration(d.WeightsNanos), Peers: waiting, Sending: time.Duration(d.SendingNanos),
		})
	}
}

// deviceTimes returns the times of the leader and of the followers that have reported. It never
// waits for a report.
func (t *attempt) deviceTimes(own group.Result) []stage.DeviceTime {
	t.group.mu.Lock()
	defer t.group.mu.Unlock()
	return slices.Concat([]stage.DeviceTime{{Ended: t.computed, Elapsed: own.Compute, Peers: own.Waited, Sending: t.sending}}, t.devices)
}

// transferTime returns an upper bound of the time that rows spent on links during the attempt.
func (t *attempt) transferTime(own group.Result, others []target) (longest time.Duration) {
	if slices.ContainsFunc(others, func(o target) bool { return o.local != nil }) {
		return own.Compute // the link is a GPU's bus, whose copies are not timed
	}
	if !slices.ContainsFunc(others, func(o target) bool { return !t.group.inbox.host.SharesMemory(o.addr, o.node) }) {
		return 0 // such a write waits only for a free core
	}
	for _, d := range t.deviceTimes(own) {
		longest = max(longest, d.Sending)
	}
	return longest
}
