// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/header"
)

// causalCluster returns a cluster with a plain WAN 1.3B, and a spec for its causal variant. The weights take
// 2.8 GB, and each cached frame 0.29 GB.
func causalCluster(window int64) (*cluster, Spec) {
	params := wan.Model{Channels: 16, Hidden: 1536, Heads: 12, MLP: 8960, Context: 4096, Blocks: 30}
	plain := header.FromParams("wan", params, nil)
	params.Causal = true
	m := Model{ID: "wan", Name: "wan", Arch: params.Arch(), Graph: plain.Graph, Stored: plain.Stored, Digest: "plain"}
	m.Causal = Variant{Graph: params.Build(arch.Options{}), Digest: "causal"}
	m.Causal.Params, _ = arch.HyperParameters(params)
	c := newCluster()
	c.snapshot.Models = []Model{m}
	dims := map[string]int64{"width": 832, "height": 480, "frames": 4, "text_tokens": 512, "batch": 1, "sink": 0, "window": window, "caches": 1}
	return c, Spec{Name: "d", ID: "1", Model: "wan", Causal: true, Workload: Workload{Dims: dims}}
}

func TestCausalPlanUsesLayers(t *testing.T) {
	t.Parallel()
	c, spec := causalCluster(12)
	for _, name := range []string{"a", "b"} {
		c.node(name, 5e9) // enough for the weights alone
	}
	c.deploy(spec)
	c.step(t)
	p := c.plan("d")
	if len(p.Stages) != 2 || len(p.Stages[0].Members) > 0 || !p.Causal || p.Graph != "causal" {
		t.Fatalf("%+v", p)
	}
	if effects := Step(c.snapshot); len(effects) > 0 {
		t.Errorf("the plan is replaced: %+v", effects)
	}
}

func TestCausalOffloadingKeepsTheCachesOnTheGPU(t *testing.T) {
	t.Parallel()
	c, spec := causalCluster(20)
	c.node("a", 4e9).gpu("cuda:0", 8e9)
	p := Propose(c.snapshot, spec)
	if p.Err != nil {
		t.Fatal(p.Err)
	}
	const caches = 21 * 30 * 2 * 1560 * 1536 * 2
	if s := p.placed.Stages[0]; len(s.Tiers) != 2 || s.Tiers[1].Kind != placement.TierRAM || s.Peak < s.Weights+caches {
		t.Errorf("%+v", s)
	}
	spec.Workload.Dims["window"] = 30
	if err := Propose(c.snapshot, spec).Err; !Infeasible(err) || !strings.Contains(err.Error(), "window=30") || !strings.Contains(err.Error(), "smaller window") {
		t.Errorf("a window that fits nowhere: %v", err)
	}
}

func TestCausalModelsRefuseDividedBlocks(t *testing.T) {
	t.Parallel()
	c, spec := causalCluster(1)
	for want, s := range map[string]Spec{"omit split tokens": {Split: "tokens"}, "omit split sums": {Split: "sums"}, "omit kv int8": {KV: "int8"}, "omit state bits 3": {StateBits: 3}} {
		spec.Split, spec.KV, spec.StateBits = s.Split, s.KV, s.StateBits
		if err := Propose(c.snapshot, spec).Err; err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestCausalStreamSharesMemoryWithItsDecoder(t *testing.T) {
	t.Parallel()
	c, spec := causalCluster(12)
	n := c.node("a", 64e9)
	r, err := ForecastStream(c.snapshot, StreamRequest{Model: spec})
	if err != nil {
		t.Fatal(err)
	}
	n.Devices[0].Allocatable = uint64(r.Ordinary.Samplers[0].PeakBytes + r.Ordinary.Decoder.PeakBytes/2)
	if _, err := ForecastStream(c.snapshot, StreamRequest{Model: spec}); !Infeasible(err) {
		t.Errorf("without memory for the decoder: %v", err)
	}
	c.node("b", 2e9)
	if r, err = ForecastStream(c.snapshot, StreamRequest{Model: spec}); err != nil || !slices.Equal(r.Ordinary.Decoder.Excludes, []string{"n-a"}) {
		t.Errorf("with a second PC: %+v, %v", r, err)
	}
}
