// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamhost

import (
	"cmp"
	"math"
	"slices"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// busyHorizon is the time constant of a meter.
const busyHorizon = 2 * time.Second

// meter is an exponential moving average of the fraction of time in which a node computes.
type meter struct {
	fraction float64
	at       time.Time
}

func decay(d time.Duration) float64 { return math.Exp(-d.Seconds() / busyHorizon.Seconds()) }

func (m meter) read(now time.Time) float64 { return min(1, m.fraction*decay(now.Sub(m.at))) }

func (h *Host) recordWork(stages []*pb.StageTiming, now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, s := range stages {
		h.busy[s.NodeId] = meter{h.busy[s.NodeId].read(now) + 1 - decay(s.Compute.AsDuration()), now}
	}
}

// Machines implements streamer.Backend. They are sorted by name.
func (h *Host) Machines() (out []*pb.StreamMachine) {
	st, byID := h.pool.State.Latest(), map[string]*pb.StreamMachine{}
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, s := range h.published {
		for _, stage := range st.Plans[s.spec.Name].Value.GetStages() {
			if !isReachable(st, stage.Node) {
				continue
			}
			m := byID[stage.Node]
			if m == nil {
				m = &pb.StreamMachine{Node: stage.NodeName, Busy: h.busy[stage.Node].read(time.Now())}
				byID[stage.Node], out = m, append(out, m)
			}
			if !slices.Contains(m.Roles, s.part.Role) {
				m.Roles = append(m.Roles, s.part.Role)
			}
		}
	}
	slices.SortFunc(out, func(a, b *pb.StreamMachine) int { return cmp.Compare(a.Node, b.Node) })
	return out
}
