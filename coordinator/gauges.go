// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Levels are the cluster's gauges, for metrics.
type Levels struct {
	Ready, Measuring, Missing int               // nodes
	Names                     map[string]string // of all nodes that have one, by id
	Deployments               []DeploymentLevel // by name
}

// DeploymentLevel holds the gauges of one deployment.
type DeploymentLevel struct {
	Name     string
	Ready    bool
	Forecast float64 // seconds of a step
	Forward  float64 // seconds of a forward, as a mean over the plan's pipelines
}

// levels implements [Coordinator.Levels].
func (r *statusReporter) levels() Levels {
	st := r.state.Latest()
	if st == nil {
		return Levels{}
	}
	l := Levels{Ready: len(st.Nodes), Names: clusterstate.NodeNamesByID(st)}
	for _, n := range clusterstate.Absent(st) {
		if n.Measuring {
			l.Measuring++
		} else {
			l.Missing++
		}
	}
	for _, name := range slices.Sorted(maps.Keys(st.Specs)) {
		plan := st.Plans[name].Value
		d := &pb.DeploymentStatus{Spec: st.Specs[name].Value, Plan: plan}
		if r.cache.Describe(st, d); view.CacheState(d) != "" {
			continue // an alert on deployments that are not ready must not fire for it
		}
		ready, _, _ := readiness.Check(st, d)
		l.Deployments = append(l.Deployments, DeploymentLevel{name, ready, plan.GetForecast().GetStepSeconds(), forwardSeconds(plan)})
	}
	return l
}

// forwardSeconds returns the forecast time of one forward. A throughput plan forecasts the interval
// between finished forwards, which is multiplied by the number of pipelines.
func forwardSeconds(p *pb.Plan) float64 {
	f, pipelines := p.GetForecast(), uint32(1)
	for _, s := range p.GetStages() {
		pipelines = max(pipelines, s.Pipeline+1)
	}
	forward := f.GetForwardSeconds()
	if p.GetObjective() == string(placement.ObjectiveThroughput) {
		forward = max(forward, float64(pipelines)*f.GetStepSeconds())
	}
	return forward
}
