// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
)

// int8Model returns the large model with the matrices of its blocks in int8.
func int8Model() Model {
	m := testModel("flux-int8", dev, tensor.BF16)
	for i := range m.Graph.Runs {
		r := &m.Graph.Runs[i]
		for _, w := range r.Block.Weights {
			if len(w.Shape) == 2 && w.Shape[1]%256 == 0 {
				for k := range r.Count {
					m.Stored[graph.Resolve(w.Name, int(k))] = tensor.I8H256
				}
			}
		}
	}
	return m
}

// With ComputeInt8, int8 layers take half the memory, run at the measured int8 rate, and have their own
// numerics class.
func TestComputeInt8(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.snapshot.Models = append(c.snapshot.Models, int8Model())
	for i := range c.node("a", 64e9).Devices[0].Rates {
		c.find("a").Devices[0].Rates[i].Int8 = 2 * c.find("a").Devices[0].Rates[i].Linear
	}
	spec := Spec{Name: "d", ID: "1", Model: "id-flux-int8", Workload: Workload{Dims: words(512)}}
	wide := Propose(c.snapshot, spec)
	spec.Compute = ComputeInt8
	narrow := Propose(c.snapshot, spec)
	if wide.Err != nil || narrow.Err != nil {
		t.Fatal(wide.Err, narrow.Err)
	}
	w, n := wide.Plan.Stages[0], narrow.Plan.Stages[0]
	if n.Class != "native/1/bf16+i8" || n.Compute != ComputeInt8 || w.Class != "native/1/bf16" || w.Compute != "" {
		t.Errorf("classes %s and %s", n.Class, w.Class)
	}
	if part := float64(n.Forecast.PeakBytes) / float64(w.Forecast.PeakBytes); w.Stored == n.Stored && (part < 0.45 || part > 0.65) {
		t.Errorf("int8 takes %.2f of the memory", part)
	}
	if part := n.Forecast.Compute / w.Forecast.Compute; part < 0.5 || part > 0.65 {
		t.Errorf("int8 takes %.2f of the time at twice the rate", part)
	}

	spec.Model = "id-flux-bf16"
	if p := Propose(c.snapshot, spec); p.Err == nil || !strings.Contains(p.Err.Error(), "no layers of int8 codes") {
		t.Errorf("a bf16 model: %v", p.Err)
	}
	m := testModel("flux-merged", dev, tensor.BF16) // the dtype after a LoRA is merged into all layers
	spec.LoRAs = []LoRA{{Mode: lora.Merge}}
	if _, err := buildCostTable(&spec, &m, "bf16", nil); err == nil || !strings.Contains(err.Error(), "add the LoRA") {
		t.Errorf("with all int8 layers merged: %v", err)
	}
}
