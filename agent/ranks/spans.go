// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ranks

import (
	"time"

	"github.com/distorch/distorch/agent/stage"
)

// stalls returns for how long each rank has waited for offloaded weights so far.
func (g *Group) stalls() []time.Duration {
	out := make([]time.Duration, len(g.stages))
	for i, st := range g.stages {
		traffic := st.Traffic()
		out[i] = traffic.Total().Stall
	}
	return out
}

// deviceTimes returns each rank's part of a forward that has just ended. One goroutine drives the
// ranks in lockstep, so their waits for each other are not known and count as computing.
func (g *Group) deviceTimes(elapsed time.Duration, stallsBefore []time.Duration) []stage.DeviceTime {
	out, now := make([]stage.DeviceTime, len(g.stages)), time.Now()
	for i, stall := range g.stalls() {
		out[i] = stage.DeviceTime{Member: i, Ended: now, Elapsed: elapsed, Weights: stall - stallsBefore[i]}
	}
	return out
}
