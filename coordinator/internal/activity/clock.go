// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package activity

import (
	"cmp"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// maxDrift bounds the relative drift of two monotonic clocks: 1 in 5000 is 200 ppm.
	maxDrift = 5000
	// latencySamples is the number of first messages from which the latency is estimated. Drift
	// would distort later ones.
	latencySamples = 8
)

// Clock converts the monotonic clock of a stage's session to the endpoint's. The stage's clock
// starts when it receives the request to attach. As in NTP, the message with the least delay
// gives the offset, and half of the round trip is subtracted from it.
type Clock struct {
	attach  time.Time     // when the endpoint asked to attach
	latest  time.Duration // upper bound of the start of the stage's clock, from attach
	latency time.Duration // one way
	heard   time.Time
	samples int
}

// NewClock returns the clock of a session whose request to attach was sent at the given time.
func NewClock(attach time.Time) Clock { return Clock{attach: attach} }

// Observe takes a message that left the stage at remote and was received at local.
func (c *Clock) Observe(remote time.Duration, local time.Time) {
	bound := max(0, local.Sub(c.attach)) - max(0, remote)
	if c.samples > 0 {
		bound = min(bound, c.latest+local.Sub(c.heard)/maxDrift)
	}
	if c.samples < latencySamples {
		c.latency = max(0, bound/2)
		c.samples++
	}
	c.latest, c.heard = bound, local
}

// Convert returns the spans of a stage's report, counted from origin on the endpoint's clock.
// members is the number of the stage's devices, and sent is
// the earliest time after origin at which its input can have been sent.
func (c *Clock) Convert(d *pb.StageDone, members int, origin time.Time, sent time.Duration, received time.Time) *pb.StageSpans {
	s := cmp.Or(d.GetSpans(), &pb.StageSpans{})
	c.Observe(time.Duration(s.Ended), received)
	latest := c.attach.Sub(origin) + c.latest
	// The input and the report are a round trip too, which may be faster than that of attaching.
	c.latency = max(0, min(c.latency, (latest+time.Duration(s.Arrived)-sent)/2))
	shift := int64(latest - c.latency)
	return &pb.StageSpans{
		Arrived: s.Arrived + shift, Began: s.Began + shift, Ended: s.Ended + shift, Devices: s.Devices[:min(len(s.Devices), members)],
	}
}
