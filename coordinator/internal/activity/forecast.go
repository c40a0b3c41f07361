// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package activity

import (
	"cmp"

	"github.com/distorch/distorch/coordinator/internal/timeline"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/gantt"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Forecast simulates one step of a stored plan. Its rows have the keys of the measured ones.
func Forecast(p *pb.Plan) timeline.Timeline { return forecast(p, 0) }

// forecast simulates a step with a number of forwards on a single pipeline. With 0 forwards or
// several pipelines, the plan's objective gives the number.
func forecast(p *pb.Plan, forwards int) timeline.Timeline {
	var plan placement.Plan
	for i, st := range p.GetStages() {
		if i == 0 || st.Pipeline != p.Stages[i-1].Pipeline {
			plan.Pipelines = append(plan.Pipelines, placement.Pipeline{First: i})
		}
		plan.Pipelines[len(plan.Pipelines)-1].Stages++
		plan.Stages = append(plan.Stages, forecastStage(st))
	}
	if len(plan.Pipelines) == 1 { // the rest of a forward is the transfer of its input
		plan.Pipelines[0].Forward = p.GetForecast().GetForwardSeconds()
	}
	objective, err := placement.ParseObjective(p.GetObjective())
	if err != nil {
		objective = placement.Objective{}
	}
	if forwards > 0 && len(plan.Pipelines) == 1 {
		objective = placement.Objective{Kind: placement.ObjectiveBatch, Size: forwards}
	}
	return timeline.FromForecast(gantt.New(&plan, placement.Problem{Objective: objective}))
}

func forecastStage(st *pb.Stage) placement.Stage {
	f := st.GetForecast()
	out := placement.Stage{
		Name: st.NodeName, Device: st.Device, Ring: int(st.Ring), Blocks: int(st.Blocks), First: int(st.FirstBlock),
		Compute: f.GetComputeSeconds(), DequantiseSeconds: f.GetExpandSeconds(), Stream: f.GetStreamSeconds(), Stall: f.GetStallSeconds(), Hop: f.GetHopSeconds(),
	}
	if devices := DevicesOf(st); len(devices) > 1 {
		for _, m := range devices {
			out.Members = append(out.Members, placement.Member{Name: m.NodeName, Device: m.Device, Compute: cmp.Or(m.BusySeconds, out.Compute)})
		}
	}
	return out
}

// forecastSeconds returns the plan's forecast for as many forwards as the step had. It returns 0
// if the run is smaller than the size that was planned for.
func (s *step) forecastSeconds() float64 {
	p := s.plan()
	for _, name := range []string{"width", "height", "frames"} {
		if size, ok := s.answers[0].Dims[name]; ok && size < p.GetWorkload().GetDims()[name] {
			return 0
		}
	}
	one, n := p.GetForecast().GetForwardSeconds(), len(s.answers)
	pair := cmp.Or(p.GetForecast().GetPairSeconds(), 2*one)
	return timeline.Round(float64(n/2)*pair + float64(n%2)*one)
}
