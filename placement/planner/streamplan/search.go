// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamplan

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/placement"
)

const (
	// maxHosts limits the sets of nodes that the search considers for copies of the model.
	maxHosts = 8
	// minGain is the ratio of frame rates below which two plans count as equally fast.
	minGain = 1.0001
)

// Place returns the fastest plan that a greedy search finds. It first finds hosts, which are disjoint sets of nodes
// that can each run the model. It then tries the decoder on each host and outside them, and assigns the steps.
// If nothing fits, it returns an error of the placer.
func Place(place Placer, o Options) (*Plan, error) {
	if err := o.validate(); err != nil {
		return nil, err
	}
	hosts, notes, err := findHosts(place, o)
	if err != nil {
		return nil, err
	}
	var best *Plan
	for _, excludes := range decoderCandidates(hosts) {
		decoder, failure := placePart(place, Request{IsDecoder: true, Caches: 1, Excludes: excludes})
		var p *Plan
		if failure == nil {
			decoder.Role = "decoding"
			p, failure = placeAfterDecoder(decoder, hosts, o)
		}
		if err = cmp.Or(err, failure); failure == nil && (best == nil || p.isBetterThan(best, o)) {
			best = p
		}
	}
	if best == nil {
		return nil, err
	}
	if best.Notes = notes; o.Standby && best.Standby == nil {
		best.Notes = append(best.Notes, "there is no standby, because no other node can run the model with identical output; add such a node")
	}
	return best, nil
}

// isBetterThan prefers a plan that keeps the cache, then one with a standby, and then the higher frame rate.
func (p *Plan) isBetterThan(q *Plan, o Options) bool {
	keeps := func(p *Plan) bool { return slices.Contains(o.Keep, p.Samplers[0].NodeIDs[0]) }
	switch {
	case keeps(p) != keeps(q):
		return keeps(p)
	case (p.Standby == nil) != (q.Standby == nil):
		return p.Standby != nil
	}
	return p.FPS > minGain*q.FPS
}

// placePart places one deployment and describes it, except for its role and steps.
func placePart(place Placer, r Request) (Part, error) {
	placed, err := place(r)
	if err != nil {
		return Part{}, err
	}
	part := Part{Caches: r.Caches, ForwardSeconds: placed.Plan.StepSeconds, placed: placed}
	for _, s := range placed.Plan.Stages {
		part.PeakBytes += s.Peak
	}
	for _, n := range placed.Problem.Nodes {
		isDonor := func(t placement.Tier) bool { return t.Kind == placement.TierRemote && t.Where == n.Label() }
		if slices.ContainsFunc(placed.Plan.Stages, func(s placement.Stage) bool { return s.Node == n.ID || slices.ContainsFunc(s.Tiers, isDonor) }) {
			part.Nodes, part.NodeIDs = append(part.Nodes, n.Label()), append(part.NodeIDs, string(n.ID))
		} else {
			part.Excludes = append(part.Excludes, string(n.ID))
		}
	}
	return part, nil
}

// hasSameOutput reports whether two copies of the model compute each block in the same numerics class.
func hasSameOutput(a, b Part) bool {
	for _, s := range a.placed.Plan.Stages {
		for _, t := range b.placed.Plan.Stages {
			if s.Class != t.Class && s.First < t.First+t.Blocks && t.First < s.First+s.Blocks {
				return false
			}
		}
	}
	return true
}

// findHosts returns copies of the model on disjoint nodes with identical output, the kept or fastest one first.
func findHosts(place Placer, o Options) (hosts []Part, notes []string, err error) {
	first, err := placePart(place, Request{Caches: 1})
	if err != nil {
		return nil, nil, err
	}
	if len(o.Keep) > 0 {
		others := slices.DeleteFunc(slices.Concat(first.NodeIDs, first.Excludes), func(id string) bool { return slices.Contains(o.Keep, id) })
		if kept, err := placePart(place, Request{Caches: 1, Excludes: others}); err == nil {
			first = kept
		}
	}
	wanted := 1
	if o.StepPipeline {
		wanted = o.Steps
	} else if o.Standby {
		wanted = 2
	}
	hosts, used := []Part{first}, first.NodeIDs
	for tried := 1; len(hosts) < wanted && tried < maxHosts; tried++ {
		next, err := placePart(place, Request{Caches: 1, Excludes: used})
		if err != nil {
			break
		}
		if used = slices.Concat(used, next.NodeIDs); hasSameOutput(first, next) {
			hosts = append(hosts, next)
		} else {
			notes = append(notes, fmt.Sprintf("%s gets no copy of the model, because its numerics class differs from that of %s", next.Nodes[0], first.Nodes[0]))
		}
	}
	return hosts, notes, nil
}

// decoderCandidates returns the excludes that put the decoder anywhere, outside all hosts, and on each host.
func decoderCandidates(hosts []Part) [][]string {
	all := [][]string{nil, nil}
	for _, h := range hosts {
		all[1] = append(all[1], h.NodeIDs...)
		all = append(all, h.Excludes)
	}
	return all
}

// placeAfterDecoder places the samplers and the standby in the memory that the decoder leaves.
func placeAfterDecoder(decoder Part, hosts []Part, o Options) (*Plan, error) {
	place, p := decoder.placed.PlaceNext, &Plan{Decoder: decoder}
	caches := 1
	if o.StepPipeline {
		if caches = o.Steps; p.assignSteps(hosts, o) {
			return p, nil
		}
	}
	sampler, err := placePart(place, Request{Caches: caches, Excludes: hosts[0].Excludes})
	if err != nil { // it may fit in stages on more nodes
		if sampler, err = placePart(place, Request{Caches: caches}); err != nil {
			return nil, err
		}
	}
	sampler.Role, sampler.Steps = "sampling", o.Steps
	p.Samplers = []Part{sampler}
	if o.Standby && len(hosts) > 1 {
		standby, err := placePart(place, Request{Caches: 1, Excludes: slices.Concat(hosts[1].Excludes, sampler.NodeIDs)})
		if err == nil && hasSameOutput(sampler, standby) {
			standby.Role, p.Standby = "standby", &standby
		}
	}
	p.forecast(o)
	return p, nil
}

// assignSteps gives each step of the step pipeline to the host that is then least busy (list scheduling), and
// forecasts the plan. It reports false if the hosts cannot hold a cache for every step.
func (p *Plan) assignSteps(hosts []Part, o Options) bool {
	assigned, offers := make([]Part, len(hosts)), make([]*Part, len(hosts))
	offerNextStep := func(i int) {
		part, err := placePart(p.Decoder.placed.PlaceNext, Request{Caches: assigned[i].Caches + 1, Excludes: hosts[i].Excludes})
		if offers[i] = nil; err == nil && hasSameOutput(hosts[0], part) {
			part.Steps, offers[i] = part.Caches, &part
		}
	}
	for i := range hosts {
		offerNextStep(i)
	}
	for range o.Steps {
		best := -1
		for i, offer := range offers {
			if offer != nil && (best < 0 || p.chunkSeconds(*offer, offer.Steps) < p.chunkSeconds(*offers[best], offers[best].Steps)) {
				best = i
			}
		}
		if best < 0 {
			return false
		}
		assigned[best] = *offers[best]
		offerNextStep(best)
	}
	step := 0
	for _, part := range assigned {
		if part.Steps == 0 {
			continue
		}
		if part.FirstStep, part.Role = step, fmt.Sprintf("step %d", step+1); part.Steps > 1 {
			part.Role = fmt.Sprintf("steps %d-%d", step+1, step+part.Steps)
		}
		p.Samplers, step = append(p.Samplers, part), step+part.Steps
	}
	p.forecast(o)
	return true
}
