// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"math"
	"testing"
)

// placeOnPair places FLUX's single blocks, with scaled costs, on two equal nodes with the given link rates.
func placeOnPair(t *testing.T, kind DeviceKind, split Split, scale, rate, otherRate float64) *Plan {
	t.Helper()
	m := fluxModel()
	m.Heads, m.Tokens, m.Runs, m.Input, m.Output = 24, 4608, m.Runs[1:], 0, 0
	b, query := m.Runs[0].Block, Bytes(scale*float64(m.Runs[0].Boundary))
	m.Runs[0].Block = Cost{Weights: 1000, Scratch: b.Scratch, Linear: scale * b.Linear, Attention: scale * b.Attention, Query: query, KeyValue: 2 * query}
	node := fluxCluster(1, 1, 2)[0]
	node.Member, node.Link, node.Devices = true, Link{BytesPerSecond: rate}, node.Devices[:1]
	node.Devices[0].Allocatable, node.Devices[0].Kind = 1e11, kind
	other := node
	other.ID, other.Link.BytesPerSecond = "other", otherRate
	p, err := Place(Problem{Model: m, Nodes: []Node{node, other}, Constraints: Constraints{Split: split}}, Options{SkipLosses: true})
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// The first agent of a cluster has no peer to probe, and reports the rate of its loopback.
func TestSlowerLinkLimitsBothMembers(t *testing.T) {
	for rate := 1e7; rate < 1e10; rate *= 2 {
		equal := placeOnPair(t, KindGPU, SplitTokens, 1, rate, rate).Stages[0]
		unequal := placeOnPair(t, KindGPU, SplitTokens, 1, 1e11, rate).Stages[0]
		if math.Abs(unequal.Compute/equal.Compute-1) > 1e-6 || unequal.ExchangeLink.Node != "other" {
			t.Errorf("%g bytes/s: %g s with one such link, %g s with two; limited by %q", rate, unequal.Compute, equal.Compute, unequal.ExchangeLink.Node)
		}
	}
}

func TestShortBlocksAreNotShared(t *testing.T) {
	for _, kind := range []DeviceKind{KindCPU, KindGPU} {
		if s := placeOnPair(t, kind, SplitAuto, 1e-5, 1e11, 1e11).Stages[0]; len(s.Members) > 0 {
			t.Errorf("%s: a group shares blocks that are shorter than their exchange", kind)
		}
	}
	if s := placeOnPair(t, KindGPU, SplitAuto, 1, 1e11, 1e11).Stages[0]; len(s.Members) != 2 {
		t.Error("long blocks are not shared")
	}
}
