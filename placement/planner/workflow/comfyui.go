// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/arithmetic"
)

// minMatricesPerLayer bounds an encoder's largest matrix, which has at most a third of a layer's weights.
const minMatricesPerLayer = 3

// ComfyUI describes a workflow's parts inside ComfyUI, without distorch.
type ComfyUI struct {
	Node  placement.Node   // with all its memory
	GPU   placement.Device // that ComfyUI uses
	Parts []LocalPart      // one for each part of the workflow; nil if ComfyUI cannot run the workflow
	// IsUnknown is set if Parts is nil because the node has no GPU with the rates that a forecast needs.
	IsUnknown bool
}

// LocalPart is a part that ComfyUI computes itself.
type LocalPart struct {
	Role             Role
	Seconds          float64 // of all its calls for one image
	Weights, Scratch placement.Bytes
	Staging          placement.Bytes // of its largest matrix, in the compute dtype
	// Borrows is set if ComfyUI states the part's working memory before a call. Only then does the node pack borrow
	// memory from an agent on the same GPU.
	Borrows bool
}

// Add appends a part with a block table. seconds is the time of all its calls for one image. If it is 0, the time is
// that of one call at the GPU's rates. Add returns false if the GPU lacks a rate for that.
func (c *ComfyUI) Add(role Role, m placement.Model, seconds float64) bool {
	part := LocalPart{Role: role, Seconds: seconds, Weights: m.Weights(), Borrows: role != TextEncoder || m.Name == gemma3().title}
	dequantised := 0.0
	for _, r := range m.Runs {
		part.Scratch, part.Staging = max(part.Scratch, r.Block.Scratch), max(part.Staging, r.Block.Staging/minMatricesPerLayer)
		dequantised += float64(r.Count) * float64(r.Block.DequantiseBytes)
	}
	if seconds == 0 {
		compute, hasRate := c.GPU.ComputeSeconds(m)
		if !hasRate {
			return false
		}
		compute += dequantised / encoderDequantiseRate(c.GPU, arithmetic.ComfyUIHasFusedKernels(c.GPU))
		part.Seconds = max(compute, c.copySeconds(float64(part.Weights)-c.weightLimit(part))) // the excess is streamed
	}
	c.Parts = append(c.Parts, part)
	return true
}

func (c ComfyUI) device() Device { return Device{c.Node.Label(), c.GPU.ID} }

// weightLimit returns the bytes of the GPU that all weights may take while a part runs.
func (c ComfyUI) weightLimit(part LocalPart) float64 {
	return max(0, float64(c.GPU.Allocatable-c.GPU.Reserve-part.Scratch))
}

// copySeconds returns the time of a copy from RAM to the GPU.
func (c ComfyUI) copySeconds(bytes float64) float64 {
	if c.GPU.HostToDevice == 0 {
		return 0
	}
	return bytes / c.GPU.HostToDevice
}

// layout returns the forecast for ComfyUI alone, or nil if it cannot run the workflow.
func (c ComfyUI) layout() *Layout {
	if c.Parts == nil {
		return nil
	}
	var l Layout
	for _, part := range c.Parts {
		l.add(part.Role, []Device{c.device()}, part.Seconds)
	}
	l.LoadSeconds = c.loadSeconds(c.Parts, 0, false)
	l.ImageSeconds += l.LoadSeconds
	l.QueueImageSeconds = l.ImageSeconds
	return &l
}

// loadSeconds returns the loading time of one round through parts that share the GPU. Only as many weights as
// necessary are evicted. They return from RAM, or from disk as far as RAM cannot hold all parts. With isFlushed, an
// agent loads a part on this GPU in every round, and the node pack unloads all of ComfyUI's parts before that.
//
// An agent holds agentBytes of the GPU. A part that does not borrow them streams the weights that do not fit beside.
func (c ComfyUI) loadSeconds(parts []LocalPart, agentBytes placement.Bytes, isFlushed bool) float64 {
	var weights, limits []float64
	total, streamed := 0.0, 0.0
	for _, part := range parts {
		limit := c.weightLimit(part)
		if isFlushed && part.Role == Diffusion {
			limit = min(limit, float64(part.Weights))
		}
		resident := min(float64(part.Weights), limit)
		if beside := limit - float64(agentBytes); !part.Borrows && beside >= float64(part.Staging) && beside < resident {
			resident, streamed = beside, streamed+resident-beside
		}
		weights, limits, total = append(weights, resident), append(limits, limit), total+float64(part.Weights)
	}
	bytes := streamed + reloadedBytes(weights, limits)
	seconds := c.copySeconds(bytes)
	if disk := cmp.Or(c.Node.Disk, c.Node.Load); disk > 0 && !c.GPU.UnifiedMemory {
		seconds = max(seconds, min(bytes, total-float64(c.Node.RAM))/disk)
	}
	return seconds
}

// withLocalParts returns a layout of the cluster's parts with the parts that stay inside ComfyUI added.
func (c ComfyUI) withLocalParts(cluster Layout, kept []Role) Layout {
	l := cluster
	l.Parts = slices.Clone(l.Parts)
	var sharing []LocalPart
	agent := LocalPart{Role: Diffusion, Borrows: true} // all that the agent keeps on ComfyUI's GPU
	for _, o := range cluster.options {
		for _, u := range o.Uses {
			if u.Device == c.device() {
				agent.Weights = min(agent.Weights+u.Peak, c.GPU.Allocatable-c.GPU.Reserve)
			}
		}
	}
	for _, part := range c.Parts {
		if slices.Contains(kept, part.Role) {
			l.add(part.Role, []Device{c.device()}, part.Seconds)
			sharing = append(sharing, part)
		} else if part.Role == Diffusion {
			sharing = append(sharing, agent)
		}
	}
	slices.SortStableFunc(l.Parts, func(a, b Location) int { return slices.Index(Roles(), a.Role) - slices.Index(Roles(), b.Role) })
	if len(kept) > 0 {
		seconds := c.loadSeconds(sharing, agent.Weights, agent.Weights > 0 && cluster.LoadSeconds > 0)
		l.LoadSeconds, l.ImageSeconds = l.LoadSeconds+seconds, l.ImageSeconds+seconds
	}
	return l
}

// reloadedBytes returns the bytes that one round through the parts loads, in a cache that evicts the least recently
// used bytes.
func reloadedBytes(weights, limits []float64) (bytes float64) {
	loaded := make([]float64, len(weights))
	for range 2 { // the first round fills the cache
		bytes = 0
		for i := range weights {
			wanted := min(weights[i], limits[i])
			bytes, loaded[i] = bytes+max(0, wanted-loaded[i]), wanted
			free := limits[i] - wanted
			for age := 1; age < len(weights); age++ {
				other := &loaded[(i-age+len(weights))%len(weights)]
				*other = min(*other, free)
				free -= *other
			}
		}
	}
	return bytes
}
