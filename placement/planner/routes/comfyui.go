// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package routes

import (
	"cmp"
	"math"
	"slices"

	"github.com/distorch/distorch/internal/base/devicename"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/catalogue"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// These entries of the catalogue stand for a processor and a Mac that no agent has measured.
const assumedCPU, assumedMac = "i9-13900k", "m4-max"

// host is a device on which ComfyUI's own code computes.
type host struct {
	node placement.Node // with the RAM that may hold weights
	// device has the memory, and the rates of all dtypes. It has no rates if they are unknown.
	device placement.Device
	// measured is the agent's device whose rates and correction factors apply. It is zero for the catalogue's rates.
	measured workflow.Device
	capacity placement.Bytes // of the GPU and all RAM
	// readsFromDisk is set if weights beyond the capacity are read from their file in every step.
	readsFromDisk bool
}

// forecastHere returns the estimate for ComfyUI on its own device, or nil, and whether a model exceeds its memory.
func (q Question) forecastHere(samplings []sampling) (e *Estimate, exceedsRAM bool) {
	machines := samplings[0].placed.Machines
	h := q.ComfyUI.findHost(machines)
	exceedsRAM = slices.ContainsFunc(samplings, h.isExceededBy)
	if e = h.forecast(samplings); e != nil && e.shortage == nil {
		for _, f := range q.Files {
			e.LoadSeconds += float64(f.Bytes) / h.node.Disk
		}
	}
	return e, exceedsRAM
}

// forecastJob returns the estimate for a job on an agent's device, or nil.
func (q Question) forecastJob(samplings []sampling, device workflow.Device) *Estimate {
	machines := samplings[0].placed.Machines
	node, d, isKnown := findDevice(machines, device)
	if !isKnown {
		return nil
	}
	h := host{node: node, device: d, measured: device, capacity: d.Allocatable + node.RAM}
	if own, _ := devicename.Split(q.ComfyUI.Device); own == device.Node && isGPU(d) && !d.UnifiedMemory {
		h.capacity = d.Allocatable + q.ComfyUI.RAMBytes // The agent's limit does not apply to ComfyUI's child.
	}
	h.node.Disk = diskRate(machines, device.Node)
	e := h.forecast(samplings)
	if e == nil || e.shortage != nil {
		return e
	}
	return q.withFiles(*e, machines, []string{device.Node}, []string{device.Node})
}

// findHost returns ComfyUI's device. Its rates are those that its agent has measured, or else those of an equal GPU
// of the cluster, or else the catalogue's.
func (c ComfyUI) findHost(machines []placement.Node) host {
	name, id := devicename.Split(c.Device)
	h := host{measured: workflow.Device{Node: name, ID: id}}
	var isMeasured bool
	if h.node, h.device, isMeasured = findDevice(machines, h.measured); !isMeasured {
		h.measured = findEqualGPU(machines, c.Model)
		h.node, h.device, isMeasured = findDevice(machines, h.measured)
	}
	if !isMeasured {
		h.device = c.lookUpDevice()
	}
	h.node.RAM = c.RAMBytes - cluster.RAMReserve(c.RAMBytes)
	h.node.Disk = diskRate(machines, name)
	if !isGPU(h.device) || h.device.UnifiedMemory {
		h.device.Allocatable, h.device.UnifiedMemory = c.RAMBytes, true
		h.capacity = c.RAMBytes
		return h
	}
	if c.GPUBytes > 0 {
		h.device.Allocatable = c.GPUBytes
	}
	if c.GPUBytes > 0 || !isMeasured {
		h.device.Reserve = cluster.GPUReserve(h.device.Allocatable)
	}
	h.capacity, h.readsFromDisk = h.device.Allocatable+c.RAMBytes, c.HasDynamicVRAM
	return h
}

// lookUpDevice returns the catalogue's device. An unknown GPU has no rates.
func (c ComfyUI) lookUpDevice() placement.Device {
	name := cmp.Or(map[string]string{"cpu": assumedCPU, "mps": assumedMac}[c.Kind], c.Model)
	entry, err := catalogue.Lookup(name)
	if err != nil {
		return placement.Device{Kind: placement.KindGPU}
	}
	return entry.Device(c.Kind)
}

func findDevice(nodes []placement.Node, want workflow.Device) (placement.Node, placement.Device, bool) {
	n := findNode(nodes, want.Node)
	i := slices.IndexFunc(n.Devices, func(d placement.Device) bool { return d.ID == want.ID && len(d.Rates) > 0 })
	if i < 0 {
		return placement.Node{}, placement.Device{}, false
	}
	return n, n.Devices[i], true
}

// findEqualGPU returns the first GPU of a model, or the zero value.
func findEqualGPU(nodes []placement.Node, model string) workflow.Device {
	for _, n := range nodes {
		for _, d := range n.Devices {
			if model != "" && d.Model == model {
				return workflow.Device{Node: n.Label(), ID: d.ID}
			}
		}
	}
	return workflow.Device{}
}

// isExceededBy reports whether a sampling's model is larger than the GPU and the RAM together. The other models of a
// prompt do not count, because ComfyUI can read them again.
func (h host) isExceededBy(s sampling) bool { return s.placed.Baseline.Stored.Weights() > h.capacity }

// forecast returns the estimate without the times of the files, or nil if the device has no rates.
func (h host) forecast(samplings []sampling) *Estimate {
	var e Estimate
	free := h.device.Allocatable - h.device.Reserve
	for _, s := range samplings {
		stored := s.placed.Baseline.Stored
		working := workingBytes(stored, s.Images) // ComfyUI separates cond and uncond if necessary, but not a batch.
		switch {
		case h.isExceededBy(s) && !h.readsFromDisk:
			return s.refuse(shortage{isOfWeights: true, needed: stored.Weights(), available: h.capacity})
		case free > 0 && working > free:
			return s.refuse(shortage{needed: working, available: free})
		case len(h.device.Rates) == 0:
			continue
		}
		step := h.stepSeconds(s)
		if math.IsInf(step, 1) { // The device computes in RAM, so it cannot offload.
			return s.refuse(shortage{needed: working, available: max(0, free-stored.Weights())})
		}
		e.Seconds += workflow.ComfyUI{Node: h.node, GPU: h.device}.ForecastSampling(s.Sampling, stored, step)
	}
	if e.Seconds == 0 {
		return nil
	}
	return &e
}

// stepSeconds returns the time of a step, or +Inf if the weights cannot be offloaded. It prefers the baseline's rates,
// because the agents' plans use the same ones.
func (h host) stepSeconds(s sampling) float64 {
	b := s.placed.Baseline
	dtype := b.Stored.ComputeDType
	_, d, _ := findDevice(b.Nodes, h.measured)
	if _, hasRate := d.ComputeSeconds(b.Stored); !hasRate {
		d, b.Correction = arithmetic.WithRatesFor(h.device, dtype), nil
	}
	d.Allocatable, d.Reserve, d.UnifiedMemory = h.device.Allocatable, h.device.Reserve, h.device.UnifiedMemory
	return b.StepSeconds(h.node, d, s.Forwards)
}
