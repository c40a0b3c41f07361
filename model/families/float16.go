// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package families

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/graph"
)

// CheckF16 returns an error unless ComfyUI runs a family in f16. The activations of the other
// families are not known to stay within the range of f16.
func CheckF16(family string) error {
	if slices.Contains([]string{"flux", "chroma", "flux2", "wan", "sd35", "krea2", "z_image", TAEHV}, family) {
		return nil
	}
	return fmt.Errorf("models of the family %s may overflow in f16: use the dtype bf16, which also runs on RTX 20 GPUs", family)
}

// WithF16Clamps returns a copy of a model that saturates values where ComfyUI does so in f16. LoRAs
// must already be applied, so that a layer is saturated after its low-rank changes.
func WithF16Clamps(m *graph.Model) *graph.Model {
	var find func(*graph.Graph) []graph.ValueID
	switch m.Arch {
	case "flux", "chroma", "flux2":
		find = findResiduals
	case "z_image":
		find = findBranchResults
	default:
		return m
	}
	saturate := func(g *graph.Graph) {
		ids := find(g)
		g.Nodes = slices.Clone(g.Nodes)
		for i := range g.Nodes {
			g.Nodes[i].Attrs.Saturate = slices.Contains(ids, g.Nodes[i].Out[0])
		}
	}
	out := *m
	out.Runs = slices.Clone(m.Runs)
	saturate(&out.Head)
	for i := range out.Runs {
		saturate(&out.Runs[i].Block)
	}
	return &out
}

// findResiduals returns the results of the last gated addition of each stream of a block. ComfyUI
// clamps the image stream only after the last double block, which is the same unless it overflows
// earlier.
func findResiduals(g *graph.Graph) (ids []graph.ValueID) {
	for pending := slices.Clone(g.Outputs); len(pending) > 0; pending = pending[1:] {
		switch n := findProducer(g, pending[0]); n.Op {
		case graph.OpGatedAdd:
			ids = append(ids, n.Out[0])
		case graph.OpConcat, graph.OpReshape:
			pending = append(pending, n.In...)
		default:
		}
	}
	return ids
}

// findBranchResults returns the results of a NextDiT block's attention, gated activation and
// feed-forward.
func findBranchResults(g *graph.Graph) (ids []graph.ValueID) {
	for i := range g.Nodes {
		switch n := &g.Nodes[i]; {
		case n.Op == graph.OpMul && findProducer(g, n.In[0]).Op == graph.OpSiLU:
			ids = append(ids, n.Out[0])
		case n.Op == graph.OpRMSNorm && len(n.Weights) > 0 && strings.HasSuffix(g.Weights[n.Weights[0]].Name, "_norm2.weight"):
			ids = append(ids, n.In[0])
		}
	}
	return ids
}

// findProducer returns the node that makes a value, or the zero Node for an input.
func findProducer(g *graph.Graph, id graph.ValueID) graph.Node {
	if i := slices.IndexFunc(g.Nodes, func(n graph.Node) bool { return slices.Contains(n.Out, id) }); i >= 0 {
		return g.Nodes[i]
	}
	return graph.Node{}
}
