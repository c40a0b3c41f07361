// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"fmt"
	"strings"
	"testing"
)

// A plan over an island of a cluster file says how agents come to know of it.
func TestIslandIsNoted(t *testing.T) {
	p := Problem{Model: fluxModel(), Groups: []Group{{Name: "fabric", Kind: GroupIsland, Nodes: []NodeID{"a", "b"}, BytesPerSecond: 40e9, Latency: 5e-6}}}
	p.Model.Heads = 24
	for _, id := range p.Groups[0].Nodes {
		p.Nodes = append(p.Nodes, Node{ID: id, Name: string(id), HasModel: true, Link: Link{BytesPerSecond: 20e9, Latency: 5e-6}, Devices: []Device{{
			ID: "cuda:0", Kind: KindGPU, Model: "GPU", Class: "GPU", Allocatable: 30e9, Memory: 900e9, DequantiseRate: 600e9, HostToDevice: 20e9, Peer: 20e9,
			Rates: []Rate{{DType: "bf16", Linear: 100e12, Attention: 60e12}},
		}}})
	}
	for _, fabric := range []bool{true, false} {
		if !fabric {
			p.Groups = nil
		}
		plan, err := Place(p, Options{SkipLosses: true})
		if err != nil {
			t.Fatal(err)
		}
		if noted := strings.Contains(fmt.Sprint(plan.Notes), "the label island=NAME"); noted != fabric || fabric != (len(plan.Stages[0].Island) > 0) {
			t.Errorf("island %v, notes %v", plan.Stages[0].Island, plan.Notes)
		}
	}
}
