// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
)

// cards gives a node two GPUs, the second faster by the given factor. Their output does not depend on the
// number of ranks.
func cards(c *cluster, memory uint64, faster float64) *Node {
	n := c.node("a", 64e9)
	own := slices.Clone(n.Devices[0].Rates)
	for name, times := range map[string]float64{"sim:0": 10, "sim:1": 10 * faster} {
		n.gpu(name, memory)
		d := &n.Devices[len(n.Devices)-1]
		d.Classes, d.Rates = n.Devices[0].Classes, slices.Clone(own)
		for i := range d.Rates {
			d.Rates[i].Linear *= times
			d.Rates[i].Attention *= times
		}
	}
	slices.SortFunc(n.Devices, func(a, b Device) int { return strings.Compare(a.Name, b.Name) })
	return n
}

// Two GPUs together hold a model that neither holds alone, and are faster than one GPU with offloading.
func TestRanksShareWeights(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		faster, least, most float64 // the speed factor, and the bounds of the faster GPU's share
	}{
		"alike":        {1, 0.5, 0.5},
		"nearly alike": {1.05, 0.5, 0.5}, // as measured
		"unlike":       {2, 0.6, 0.7},
	} {
		cl := newCluster()
		n := cards(cl, 20e9, c.faster)
		n.HostMemory = 2e9 // With RAM for offloading, sharing tokens may be faster.
		p := Propose(cl.snapshot, fluxSpec(Spec{}))
		if p.Err != nil {
			t.Fatal(name, p.Err)
		}
		if len(p.Plan.Stages) != 1 || len(p.Plan.Stages[0].Ranks) != 2 || len(p.Plan.Stages[0].Tiers) != 0 {
			t.Fatalf("%s: %+v", name, p.Plan.Stages)
		}
		s := &p.Plan.Stages[0]
		if share := s.Ranks[1].Share; share < c.least || share > c.most || s.Ranks[0].Share+share != 1 {
			t.Errorf("%s: ranks %+v", name, s.Ranks)
		}
		if p.Plan.Numerics != "equals one device (native/1)" {
			t.Errorf("%s: %s", name, p.Plan.Numerics)
		}
		taken := Taken(n.ID, &p.Plan)
		for _, r := range s.Ranks {
			if taken[r.Device] != r.PeakBytes || r.PeakBytes < 5e9 || r.PeakBytes > 20e9 {
				t.Errorf("%s: %s has %d bytes, counted are %d", name, r.Device, r.PeakBytes, taken[r.Device])
			}
		}
		if !strings.Contains(p.Explanation, "sim:0,sim:1 as one") {
			t.Errorf("%s: %s", name, p.Explanation)
		}
	}
}

// If two GPUs together cannot hold the model, each offloads its own part to RAM.
func TestRanksStream(t *testing.T) {
	t.Parallel()
	const memory = 10e9
	cl := newCluster()
	cards(cl, memory, 1)
	p := Propose(cl.snapshot, fluxSpec(Spec{Split: string(placement.SplitTensor)}))
	if p.Err != nil {
		t.Fatal(p.Err)
	}
	if len(p.Plan.Stages) != 1 || len(p.Plan.Stages[0].Ranks) != 2 || len(p.Plan.Stages[0].Tiers) == 0 {
		t.Fatalf("%+v", p.Plan.Stages)
	}
	s := &p.Plan.Stages[0]
	streamed := uint64(0)
	for _, x := range s.Tiers {
		if x.Kind != placement.TierRAM {
			t.Errorf("%+v", x)
		}
		streamed += x.Bytes
	}
	for _, r := range s.Ranks {
		if r.PeakBytes > memory {
			t.Errorf("%+v", r)
		}
	}
	if taken := s.Forecast.HostPeakBytes; streamed < 3e9 || streamed > 24e9-memory || taken < streamed || taken > streamed+2e9 {
		t.Errorf("%d bytes rest in RAM, which counts %d", streamed, taken)
	}
}

// A plan has ranks only if the spec asks for no other split and the output
// stays bit-identical. With PyTorch, the spec must ask for them.
func TestWhoMayShareWeights(t *testing.T) {
	t.Parallel()
	torch := func(_ *cluster, n *Node) {
		for i := range n.Devices[1:] {
			n.Devices[i+1].Classes = []string{"torch/2/x/bf16", "torch/2/x/f32"}
		}
	}
	for name, c := range map[string]struct {
		split  string
		change func(c *cluster, n *Node)
		ranks  int
		says   string
	}{
		"cut by layers":       {"layers", func(*cluster, *Node) {}, 0, ""},
		"PyTorch":             {"", torch, 0, ""},
		"PyTorch, asked for":  {"tensor", torch, 2, "stable for this plan (torch/2/x/bf16/tp2)"},
		"PyTorch, any bits":   {"any", torch, 2, "stable for this plan (torch/2/x/bf16/tp2)"},
		"PyTorch, one's bits": {"one", torch, 0, "give other bits than one of them when they share weights; allow that"},
		"one's bits":          {"one", func(*cluster, *Node) {}, 2, "equals one device (native/1)"},
		"any bits":            {"any", func(*cluster, *Node) {}, 2, "stable for this plan (native/1/bf16/tp2)"},
		"parts of sums":       {"sums", func(*cluster, *Node) {}, 2, "stable for this plan (native/1/bf16/tp2)"},
		"one card, asked for": {"tensor", func(_ *cluster, n *Node) { n.Devices, n.HostMemory = n.Devices[:2], 0 }, 0, "no devices share weights"},
	} {
		cl := newCluster()
		n := cards(cl, 20e9, 1)
		n.HostMemory = 2e9
		c.change(cl, n)
		spec := Spec{Split: c.split}
		switch c.split {
		case "any":
			spec = Spec{Numerics: "any"}
		case "one":
			spec = Spec{Numerics: "one", Split: "tensor"}
		}
		p := Propose(cl.snapshot, fluxSpec(spec))
		if p.Err != nil {
			t.Errorf("%s: %v", name, p.Err)
			continue
		}
		ranks := 0
		for _, s := range p.Plan.Stages {
			ranks += len(s.Ranks)
		}
		if ranks != c.ranks || !strings.Contains(p.Plan.Numerics+strings.Join(p.Plan.Notes, "\n"), c.says) {
			t.Errorf("%s: %d ranks, %s, %q", name, ranks, p.Plan.Numerics, p.Plan.Notes)
		}
	}
}

// A plan that has lost one of its ranks is replaced.
func TestLostRank(t *testing.T) {
	t.Parallel()
	cl := newCluster()
	n := cards(cl, 20e9, 1)
	cl.deploy(Spec{Name: "d", Model: "id-flux-bf16", Workload: Workload{Dims: words(512)}, Split: string(placement.SplitTensor)})
	cl.step(t)
	before := cl.plan("d")
	if before == nil || len(before.Stages) != 1 || len(before.Stages[0].Ranks) != 2 {
		t.Fatalf("%+v", before)
	}
	epoch := before.Epoch
	n.Devices = n.Devices[:2]
	n.Lost = []Lost{{Name: "sim:1", Reason: "its driver failed"}}
	cl.touch(n)
	cl.step(t)
	if p := cl.plan("d"); p.Epoch == epoch || len(p.Stages) == 0 || len(p.Stages[0].Ranks) > 0 || !strings.Contains(p.Cause, "lost device sim:1") {
		t.Errorf("%q: %+v", p.Cause, p)
	}
}
