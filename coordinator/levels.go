// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"maps"
	"slices"

	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Levels are how a cluster is at a moment, for metrics.
type Levels struct {
	Ready, Measuring, Missing int               // nodes
	Names                     map[string]string // of all nodes that have one, by id
	Deployments               []DeploymentLevel // by name
}

// DeploymentLevel is how a deployment is.
type DeploymentLevel struct {
	Name     string
	Ready    bool
	Forecast float64 // seconds of a step
	Forward  float64 // seconds of a forward, as a mean over the plan's pipelines
}

// Has says whether there is a deployment of that name.
func (c *Coordinator) Has(name string) bool {
	st := c.state.Latest()
	if st == nil {
		return false
	}
	_, ok := st.Specs[name]
	return ok
}

// Levels are of the newest state that this coordinator has followed.
func (c *Coordinator) Levels() Levels {
	st := c.state.Latest()
	if st == nil {
		return Levels{}
	}
	l := Levels{Ready: len(st.Nodes), Names: members(st)}
	for _, n := range absent(st) {
		if n.Measuring {
			l.Measuring++
		} else {
			l.Missing++
		}
	}
	for _, name := range slices.Sorted(maps.Keys(st.Specs)) {
		plan := st.Plans[name].Value
		d := &pb.DeploymentStatus{Spec: st.Specs[name].Value, Plan: plan}
		if c.cache.describeCache(st, d); view.CacheState(d) != "" {
			continue // an alert on deployments that are not ready must not fire for it
		}
		ready, _, _ := readiness(st, d)
		l.Deployments = append(l.Deployments, DeploymentLevel{name, ready, plan.GetForecast().GetStepSeconds(), forwardSeconds(plan)})
	}
	return l
}

// forwardSeconds is what a forward of a plan takes. The plan tells it of the fastest pipeline, and of a queue how often one
// is done: by several pipelines that is so many times as often.
func forwardSeconds(p *pb.Plan) float64 {
	f, pipelines := p.GetForecast(), uint32(1)
	for _, s := range p.GetStages() {
		pipelines = max(pipelines, s.Pipeline+1)
	}
	forward := cmp.Or(f.GetForwardSeconds(), f.GetStepSeconds())
	if p.GetObjective() == string(placement.ObjectiveThroughput) {
		forward = max(forward, float64(pipelines)*f.GetStepSeconds())
	}
	return forward
}
