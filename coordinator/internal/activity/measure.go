// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package activity

import (
	"cmp"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/internal/timeline"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func (s *step) seconds() float64 { return s.ended.Sub(s.began).Seconds() }

// plan returns the plan of the step's last answer. The step must have an answer.
func (s *step) plan() *pb.Plan { return s.answers[len(s.answers)-1].Plan }

// sheet is a timeline under construction.
type sheet struct {
	timeline.Timeline
	plan  *pb.Plan
	index map[rowID]int
}

type rowID struct {
	kind          timeline.RowKind
	stage, member int
}

// newSheet returns the empty rows of a plan, in the order of its forecast.
func newSheet(p *pb.Plan) *sheet {
	h := &sheet{Timeline: timeline.Timeline{Rows: []timeline.Row{}}, plan: p, index: map[rowID]int{}}
	for i, st := range p.GetStages() {
		add := func(kind timeline.RowKind, member int, name, device string) {
			h.index[rowID{kind, i, member}] = len(h.Rows)
			h.Rows = append(h.Rows, timeline.Row{
				Key: timeline.Key(kind, i, member), Kind: kind, Name: name, Device: device, Pipeline: int(st.Pipeline), Spans: []timeline.Span{},
			})
		}
		if i == 0 || p.Stages[i-1].Pipeline != st.Pipeline {
			add(timeline.RowEndpoint, 0, timeline.EndpointName, "")
		}
		for k, m := range DevicesOf(st) {
			if k == 1 {
				add(timeline.RowExchange, 0, timeline.ExchangeName, "")
			}
			add(timeline.RowDevice, k, m.NodeName, m.Device)
		}
		if i+1 < len(p.Stages) && p.Stages[i+1].Pipeline == st.Pipeline {
			add(timeline.RowLink, 0, st.NodeName+" → "+p.Stages[i+1].NodeName, "")
		}
	}
	return h
}

// DevicesOf returns the devices of a stage: its members, its ranks on one node, or its only device.
func DevicesOf(st *pb.Stage) []*pb.Member {
	if len(st.Members) > 0 {
		return st.Members
	}
	var out []*pb.Member
	for _, r := range st.Ranks {
		out = append(out, &pb.Member{NodeName: st.NodeName, Device: r.Device})
	}
	if len(out) == 0 {
		out = append(out, &pb.Member{NodeName: st.NodeName, Device: st.Device})
	}
	return out
}

func (h *sheet) row(kind timeline.RowKind, stage, member int) *timeline.Row {
	return &h.Rows[h.index[rowID{kind, stage, member}]]
}

// measure builds the step's timeline. It omits answers of an earlier plan, whose rows differ.
func (s *step) measure() timeline.Timeline {
	h := newSheet(s.plan())
	h.Seconds = timeline.Round(s.seconds())
	forwards := map[int]int{} // by pipeline
	for _, a := range s.answers {
		if a.Plan.GetEpoch() == h.plan.GetEpoch() {
			h.addForward(a, forwards[a.Pipeline], s.began)
			forwards[a.Pipeline]++
		}
	}
	return h.Timeline
}

// addForward adds one forward. It enforces causality: a stage's input arrives after the stage
// before it has ended, and all spans lie within the forward.
func (h *sheet) addForward(a Answer, forward int, origin time.Time) {
	stages := h.plan.GetStages()
	first := slices.IndexFunc(stages, func(st *pb.Stage) bool { return int(st.Pipeline) == a.Pipeline })
	last := first + len(a.Stages) - 1
	if first < 0 || last < first || last >= len(stages) || int(stages[last].Pipeline) != a.Pipeline {
		return
	}
	began, end := max(0, a.began.Sub(origin).Seconds()), a.Ended.Sub(origin).Seconds()
	zero := clamp(a.Attempted.Sub(origin).Seconds(), began, end)
	at := clamp(zero+toSeconds(a.Stages[0].GetSpans().GetSent()), zero, end)
	endpoint := h.row(timeline.RowEndpoint, first, 0)
	endpoint.Add(timeline.Queue, forward, began, at)
	link := endpoint
	for i, timing := range a.Stages {
		s := cmp.Or(timing.GetSpans(), &pb.StageSpans{})
		// An error of the clock's offset moves a stage as a whole, so that its durations stay exact.
		waited, busy := max(0, toSeconds(s.Began)-toSeconds(s.Arrived)), max(0, toSeconds(s.Ended)-toSeconds(s.Began))
		arrived := clamp(zero+toSeconds(s.Arrived), at, end-waited-busy)
		link.Add(timeline.Transfer, forward, at, arrived)
		start := min(arrived+waited, end)
		at = min(start+busy, end)
		h.row(timeline.RowDevice, first+i, 0).Add(timeline.Queue, forward, arrived, start)
		h.addDevices(first+i, forward, start, at, s.Devices, timing.GetWithout())
		if first+i < last {
			link = h.row(timeline.RowLink, first+i, 0)
		}
	}
	endpoint.Add(timeline.Transfer, forward, at, end)
}

// addDevices adds the work of a stage's devices between start and end. A device's waits are summed
// and follow its computing, as in forecasts. A device without a report is shown busy throughout.
func (h *sheet) addDevices(stage, forward int, start, end float64, reports []*pb.DeviceSpans, without []uint32) {
	st, sending := h.plan.Stages[stage], 0.0
	devices := max(len(st.Members), len(st.Ranks), 1)
	for k := range devices {
		if slices.Contains(without, uint32(k)) {
			continue
		}
		row := h.row(timeline.RowDevice, stage, k)
		i := slices.IndexFunc(reports, func(d *pb.DeviceSpans) bool { return int(d.GetMember()) == k })
		if i < 0 {
			row.Add(timeline.Compute, forward, start, end)
			h.Coarse = true
			continue
		}
		d := reports[i]
		elapsed := clamp(toSeconds(d.Elapsed), 0, end-start)
		from := clamp(start+toSeconds(d.Delay), start, end-elapsed)
		to := from + elapsed
		peers := clamp(to-toSeconds(d.Peers), from, to)
		weights := clamp(peers-toSeconds(d.Weights), from, peers)
		row.Add(timeline.WaitPeer, forward, start, from)
		row.Add(timeline.Compute, forward, from, weights)
		row.Add(timeline.WaitWeights, forward, weights, peers)
		row.Add(timeline.WaitPeer, forward, peers, to)
		sending = max(sending, toSeconds(d.Sending))
	}
	if devices > 1 {
		h.row(timeline.RowExchange, stage, 0).Add(timeline.Transfer, forward, start, min(start+sending, end))
	}
}

func toSeconds(nanos int64) float64 { return time.Duration(nanos).Seconds() }

// clamp limits v to the range from low to high. It returns low if the range is empty.
func clamp(v, low, high float64) float64 { return max(low, min(v, high)) }
