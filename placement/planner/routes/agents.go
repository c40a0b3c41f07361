// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package routes

import (
	"errors"
	"slices"

	"github.com/distorch/distorch/internal/base/devicename"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// forecastGPU returns the estimate for one GPU alone, or nil. Weights beyond its PC's RAM are an obstacle, although an
// agent could read them from disk in every step. The route of all GPUs has that plan if it is the fastest.
func (q Question) forecastGPU(samplings []sampling, gpu GPU) *Estimate {
	node, id := devicename.Split(gpu.Device)
	device := workflow.Device{Node: node, ID: id}
	if gpu.IsDirect {
		if e := q.forecastJob(samplings, device); e != nil && e.shortage == nil {
			return e
		}
	}
	return q.forecastAgents(samplings, false, func(p *placement.Problem) {
		*p = workflow.OnDevices(*p, []workflow.Device{device})
	})
}

// forecastTogether returns the estimate for the plans that loaders get on the whole cluster, or nil.
func (q Question) forecastTogether(samplings []sampling) *Estimate {
	return q.forecastAgents(samplings, true, func(p *placement.Problem) {
		p.Constraints.Exclude = q.Excludes
		p.Nodes = slices.Clone(p.Nodes)
		for i := range p.Nodes {
			p.Nodes[i] = p.Nodes[i].WithoutExcluded(q.Excludes)
		}
	})
}

// forecastAgents returns the estimate for the devices that restrict leaves in a problem. It returns nil if they cannot
// run a model for another reason than memory.
func (q Question) forecastAgents(samplings []sampling, allowsDisk bool, restrict func(*placement.Problem)) *Estimate {
	var e Estimate
	var samplingNodes, partNodes []string
	for _, s := range samplings {
		c, err := s.placed.PlaceInWorkflow(func(p *placement.Problem) {
			p.Objective = s.Objective()
			restrict(p)
		})
		if err == nil && !allowsDisk && readsFromDisk(c.Plan) {
			_, err = c.Replan(removeDisks)
		}
		if err != nil {
			c.Problem.Model = c.Stored
			return s.explainRefusal(c.Problem, err)
		}
		l := c.ForecastSampling(s.Sampling)
		e.Seconds += l.ImageSeconds
		for _, part := range l.Parts {
			for _, d := range part.Devices {
				if part.Role == workflow.Diffusion {
					samplingNodes = append(samplingNodes, d.Node)
					e.Devices = append(e.Devices, devicename.Join(d.Node, d.ID))
				} else {
					partNodes = append(partNodes, d.Node)
				}
			}
		}
	}
	slices.Sort(e.Devices)
	e.Devices = slices.Compact(e.Devices)
	if partNodes == nil {
		partNodes = samplingNodes[:1]
	}
	return q.withFiles(e, samplings[0].placed.Machines, samplingNodes, partNodes)
}

func readsFromDisk(plan *placement.Plan) bool {
	isOnDisk := func(t placement.Tier) bool { return t.Kind == placement.TierDisk && t.Bytes > 0 }
	return slices.ContainsFunc(plan.Stages, func(s placement.Stage) bool { return slices.ContainsFunc(s.Tiers, isOnDisk) })
}

func removeDisks(p *placement.Problem) {
	p.Nodes = slices.Clone(p.Nodes)
	for i := range p.Nodes {
		p.Nodes[i].Disk = 0
	}
}

// explainRefusal returns the estimate for a problem without a plan, or nil if memory is not the cause.
func (s sampling) explainRefusal(p placement.Problem, err error) *Estimate {
	refusal, isRefusal := errors.AsType[*placement.InfeasibleError](err)
	if !isRefusal {
		return nil
	}
	var largest placement.Bytes
	for _, n := range p.Nodes {
		if slices.ContainsFunc(refusal.Unusable, func(u placement.Unused) bool { return u.Node == n.ID }) {
			continue
		}
		hasGPU := slices.ContainsFunc(n.Devices, isGPU)
		for _, d := range n.Devices {
			if isGPU(d) || !hasGPU {
				largest = max(largest, d.Allocatable-d.Reserve)
			}
		}
	}
	working := workingBytes(p.Model, 1)
	switch {
	case len(refusal.Offers) == 0:
		return nil
	case working > largest:
		return s.refuse(shortage{needed: working, available: largest})
	case refusal.Total < refusal.Needs:
		return s.refuse(shortage{isOfWeights: true, needed: refusal.Needs, available: refusal.Total})
	}
	return s.refuse(shortage{needed: largest + refusal.Short, available: largest})
}

func isGPU(d placement.Device) bool { return d.Kind == placement.KindGPU }
