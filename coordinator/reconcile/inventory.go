// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/arithmetic"
)

// basePlacement returns the properties of a node for package placement that do not depend on the model.
func (n *Node) basePlacement() placement.Node {
	out := placement.Node{ID: placement.NodeID(n.ID), Name: n.Name, Load: n.Load, PageableRAM: bytesIn(n.PageableRAM)}
	if n.Link != nil {
		out.Link = placement.Link{BytesPerSecond: n.Link.BytesPerSecond, Latency: n.Link.Latency, Source: placement.SourceMeasured}
	}
	return out
}

// basePlacement returns a device for package placement, without its rates and memory.
func (d *Device) basePlacement(dtype string) placement.Device {
	c := placement.Device{ID: d.Name, Kind: placement.KindCPU, Source: placement.SourceMeasured}
	c.Class = classWithout(d.class(dtype), dtype)
	if d.Kind != "" && d.Kind != cpu {
		c.Kind, c.Model, c.Overlap = placement.KindGPU, d.Model, d.Overlaps
		c.HostToDevice, c.PageableToDevice, c.Peer, c.UnifiedMemory = d.HostToDevice, d.PageableToDevice, d.Peer, d.Unified
	}
	return c
}

// maxUncertainty is the largest uncertainty that a cluster file may state.
const maxUncertainty = 0.9

// Inventory returns a node with all its measurements, independent of any model. It has the rate curves of
// every dtype with their correction factors applied, and the memory that is free when nothing is deployed. A
// node that no plan can use has no devices, and a reason in Rejected.
func (n *Node) Inventory() placement.Node {
	out := n.basePlacement()
	out.HasModel, out.Member = true, n.canBeMember("bf16") // an engine supports members in all dtypes or in none
	if len(n.Devices) == 0 {
		out.Rejected = placement.Reason{Kind: placement.ReasonNoDevice, Detail: "it has no device"}
		return out
	}
	out.RAM, out.Lend, out.Disk, out.HostBus = bytesIn(n.hostMemory()), bytesIn(min(n.Donate, n.hostMemory())), n.Disk, n.HostBus
	hasDiscrete := false
	for i := range n.Devices {
		d := &n.Devices[i]
		hasDiscrete = hasDiscrete || d.isDiscrete()
		of := d.inventory(bytesIn(n.memory(d)))
		of.BatchInvariant = len(d.Members) > 0 && !slices.ContainsFunc(d.Unlike, func(u Unlike) bool { return u.Exchange == "" })
		out.Devices = append(out.Devices, of)
	}
	if !hasDiscrete {
		out.RAM = 0 // all RAM is counted as device memory already
	}
	if n.Link == nil {
		out.Rejected = placement.Reason{Kind: placement.ReasonRates, Detail: "its network has not been measured yet"}
	} else if err := out.Validate(); err != nil {
		out.Rejected = placement.Reason{Kind: placement.ReasonRates, Detail: err.Error()}
	}
	if out.Rejected.Kind != "" {
		out.Devices, out.Link, out.Lend = nil, placement.Link{}, 0
	}
	return out
}

// inventory returns a device with its rate curves.
func (d *Device) inventory(memory placement.Bytes) placement.Device {
	c := d.basePlacement("bf16") // placement derives the classes of the other dtypes.
	c.Allocatable = memory
	largest := Rates{Elements: -1}
	for _, r := range d.Rates {
		tokens := r.Tokens
		if tokens == 0 { // an agent that reports no token count measures a square activation
			tokens = math.Sqrt(r.Elements)
		}
		k := d.correction(r.DType, "", r.Elements)
		c.Rates = append(c.Rates, placement.Rate{
			DType: placement.DType(r.DType), Linear: r.Linear / k, Attention: r.Attention / k, Tokens: tokens,
		})
		c.Spread = max(c.Spread, min(max(r.Uncertainty.Linear, r.Uncertainty.Attention), maxUncertainty))
		if r.Elements > largest.Elements || r.Elements == largest.Elements && r.DType == "bf16" {
			largest = r
		}
		if c.Class == "" {
			c.Class = classWithout(d.class(r.DType), r.DType)
		}
	}
	slices.SortStableFunc(c.Rates, func(a, b placement.Rate) int {
		return cmp.Or(cmp.Compare(a.DType, b.DType), cmp.Compare(a.Tokens, b.Tokens))
	})
	k := d.correction(largest.DType, "", largest.Elements)
	c.Memory, c.DequantiseRate = largest.Elementwise/k, largest.Expand/k
	if c.Dequantise = largest.Dequantise.Times(1 / k); largest.Int8 >= 1e3 && largest.Int8 <= 1e17 {
		c.ComputeInt8 = largest.Int8 / k
	}
	c.KernelRates = arithmetic.KernelRates(d.Trials["bf16"], "bf16", nil)
	return c
}

// classWithout returns a numerics class without the part that names the dtype.
func classWithout(class, dtype string) string {
	parts := slices.DeleteFunc(strings.Split(class, "/"), func(p string) bool { return p == dtype })
	return strings.Join(parts, "/")
}
