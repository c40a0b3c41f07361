// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamplan

import (
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
)

// pc returns a node that computes speed GFLOP per second and transfers 1 GB per second.
func pc(name string, speed float64, memory placement.Bytes) placement.Node {
	return placement.Node{ID: placement.NodeID(name), HasModel: true, Link: placement.Link{BytesPerSecond: 1e9}, Devices: []placement.Device{{
		ID: "cpu", Kind: placement.KindCPU, Allocatable: memory, Memory: 1e18, Rates: []placement.Rate{{DType: "f32", Linear: speed * 1e9, Attention: speed * 1e9}},
	}}}
}

// placerOn places a model with 1 GFLOP per forward, 10 bytes of weights and 10 bytes per cache. Its decoder has
// 0.5 GFLOP, 2 bytes of weights and an output of 0.25 GB.
func placerOn(nodes ...placement.Node) Placer {
	return func(r Request) (*Placed, error) {
		m := placement.Model{Name: "m", ComputeDType: "f32", Runs: []placement.Run{{Count: 10, Block: placement.Cost{Weights: 1, Cache: placement.Bytes(r.Caches), Linear: 1e8}}}}
		m.Caches = placement.Caches{Reading: placement.Cost{Attention: 4e8}, Prompt: placement.Cost{Linear: 1e8}}
		if r.IsDecoder {
			m.Runs, m.Output = []placement.Run{{Count: 1, Block: placement.Cost{Weights: 2, Linear: 5e8}}}, 25e7
		}
		problem := placement.Problem{Model: m, Nodes: nodes, Constraints: placement.Constraints{Exclude: r.Excludes}}
		plan, err := placement.Place(problem, placement.Options{SkipLosses: true})
		if err != nil {
			return nil, err
		}
		return &Placed{problem, plan, placerOn(subtractMemory(nodes, plan)...)}, nil
	}
}

func TestPlace(t *testing.T) {
	a, b, otherClass := pc("a", 1, 100), pc("b", 1, 100), pc("b", 0.5, 100)
	otherClass.Devices[0].Class = "other"
	pipeline := Options{StepPipeline: true}
	for name, c := range map[string]struct {
		place         Placer
		options       Options
		want          string
		period, first float64 // seconds
	}{
		"one PC":                  {placerOn(a), Options{}, "sampling [a], decoding [a]", 5.5, 3.25},
		"a second PC decodes":     {placerOn(a, pc("b", 0.5, 100)), Options{}, "sampling [a], decoding [b]", 5, 3.75},
		"a slow PC is unused":     {placerOn(a, pc("b", 0.01, 100)), Options{}, "sampling [a], decoding [a]", 5.5, 3.25},
		"the decoder limits":      {placerOn(pc("a", 1, 20), pc("b", 0.01, 2)), Options{}, "sampling [a], decoding [b]", 50.25, 52.75},
		"the cache stays":         {placerOn(a, pc("b", 0.5, 100)), Options{Keep: []string{"b"}}, "sampling [b], decoding [a]", 10, 5.75},
		"the kept node has left":  {placerOn(a), Options{Keep: []string{"b"}}, "sampling [a], decoding [a]", 5.5, 3.25},
		"standby":                 {placerOn(a, b), Options{Standby: true}, "sampling [a], standby [b], decoding [b]", 5, 3.25},
		"no standby":              {placerOn(a), Options{Standby: true}, "sampling [a], decoding [a], there is no standby", 5.5, 3.25},
		"step pipeline":           {placerOn(a, b), pipeline, "steps 1-2 [a], steps 3-4 [b], decoding [a]", 2.5, 3.35},
		"memory for one step":     {placerOn(a, pc("b", 1, 25)), pipeline, "steps 1-3 [a], step 4 [b], decoding [b]", 3, 3.35},
		"another numerics class":  {placerOn(a, otherClass), pipeline, "steps 1-4 [a], decoding [b], b gets no copy", 4, 3.75},
		"caches that need stages": {placerOn(pc("a", 1, 27), pc("b", 1, 27)), pipeline, "sampling [a b], decoding [a]", 2.5, 3.25},
	} {
		c.options.Steps, c.options.Frames = 4, 8
		p, err := Place(c.place, c.options)
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		var parts []string
		for _, part := range p.Parts() {
			parts = append(parts, fmt.Sprint(part.Role, " ", part.Nodes))
		}
		got := strings.Join(append(parts, p.Notes...), ", ")
		if !strings.HasPrefix(got, c.want) || math.Abs(8/p.FPS-c.period) > 1e-6 || math.Abs(p.FirstFrameSeconds-c.first) > 1e-6 {
			t.Errorf("%s: %s, %g s per chunk, first frame %g s; want %s, %g and %g", name, got, 8/p.FPS, p.FirstFrameSeconds, c.want, c.period, c.first)
		}
	}
}

func TestRefusals(t *testing.T) {
	for want, o := range map[string]Options{"0 steps": {}, "65 steps": {Steps: 65}, "standby": {Steps: 4, Standby: true, StepPipeline: true}} {
		if _, err := Place(placerOn(pc("a", 1, 100)), o); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	_, err := Place(placerOn(pc("a", 1, 21)), Options{Steps: 4, Frames: 4})
	if _, ok := errors.AsType[*placement.InfeasibleError](err); !ok {
		t.Errorf("with memory for the model but not for its decoder: %v", err)
	}
	r, err := Compare(placerOn(pc("a", 1, 22)), map[string]int64{"frames": 4, "window": 1}, Options{})
	if err != nil || r.StepPipeline != nil || !strings.Contains(r.NoStepPipeline, "another 40 B") {
		t.Errorf("with memory for one cache: %+v, %v", r, err)
	}
}
