// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"fmt"
	"slices"
)

const (
	// callSeconds is the fixed cost of one call from ComfyUI to the cluster.
	callSeconds = 0.005
	// keepGain is the smallest speed-up for which a part stays inside ComfyUI.
	keepGain = 1.01
)

// Comparison is the forecast for one ComfyUI with the cluster against the same ComfyUI alone.
type Comparison struct {
	Text          string `json:"text"` // one sentence
	Node          string `json:"comfyui_node"`
	IsNodeAssumed bool   `json:"comfyui_node_assumed"`
	Precision     string `json:"precision"` // of the loader

	// The speed-ups are for one whole image and for a long queue. They are 0 if Alone is nil.
	Speedup      float64 `json:"speedup"`
	QueueSpeedup float64 `json:"queue_speedup"`
	// Keep lists the parts that are faster inside ComfyUI. Distorch has them there.
	Keep         []Role   `json:"keep_in_comfyui"`
	QueueDevices []Device `json:"queue_devices"` // that sample the prompts of a queue
	Distorch     Layout   `json:"distorch"`
	Alone        *Layout  `json:"comfyui_alone,omitempty"` // nil if ComfyUI alone cannot run the workflow
	// IsAloneUnknown is set if Alone is nil only because there is no forecast for ComfyUI on its machine.
	IsAloneUnknown bool `json:"comfyui_alone_unknown,omitempty"`

	// The assumed sizes. They are nil if they are not known, and the layouts then have only the steps.
	TextEncoder *Size `json:"text_encoder,omitempty"`
	VAE         *Size `json:"vae,omitempty"`

	FileCopy *FileCopy `json:"file_copy,omitempty"` // nil if no node needs one

	// Approximations are the methods that would make one image faster than Distorch, the fastest first.
	Approximations []Approximation `json:"approximations,omitempty"`
}

// compare decides which parts of a workflow stay inside ComfyUI, places the others with [Place], and compares the
// result with ComfyUI alone. workers are the other GPUs that can compute queued prompts. The result is nil if neither
// the cluster nor ComfyUI can run the workflow. noun is "image" or "video".
func compare(p Problem, c ComfyUI, workers []worker, noun string) *Comparison {
	p = p.withCallCosts()
	var roles []Role
	for _, part := range p.Parts {
		roles = append(roles, part.Role)
	}
	var best *Comparison
	alone := c.layout()
	if alone != nil {
		best = &Comparison{Keep: roles, Distorch: *alone}
		workers = slices.Insert(workers, 0, worker{c.device(), alone.ImageSeconds})
	}
	// Without the diffusion model, the cluster would put the other parts on its fastest GPU, where they gain nothing.
	for _, kept := range [][]Role{{}, {TextEncoder}, {VAE}, {TextEncoder, VAE}} {
		if len(kept) > 0 && alone == nil || slices.ContainsFunc(kept, func(r Role) bool { return !slices.Contains(roles, r) }) {
			continue
		}
		if candidate := p.forecastKeeping(c, kept); candidate != nil && (best == nil || candidate.cost() < best.cost()) {
			best = candidate
		}
	}
	if best == nil {
		return nil
	}
	best.addQueue(workers)
	if best.Node, best.Alone = c.Node.Label(), alone; alone != nil {
		best.Speedup, best.QueueSpeedup = alone.ImageSeconds/best.Distorch.ImageSeconds, alone.ImageSeconds/best.Distorch.QueueImageSeconds
	}
	best.IsAloneUnknown = c.IsUnknown
	best.Text = best.sentence(noun)
	return best
}

// cost is the time of one image, with a penalty for each part that stays.
func (c *Comparison) cost() float64 {
	cost := c.Distorch.ImageSeconds
	if c.isAllKept() { // the other parts only follow the diffusion model
		return cost * keepGain
	}
	for range c.Keep {
		cost *= keepGain
	}
	return cost
}

// forecastKeeping returns the forecast for one image with some parts inside ComfyUI, or nil if another part fits nowhere.
func (p Problem) forecastKeeping(c ComfyUI, kept []Role) *Comparison {
	p.Parts = slices.DeleteFunc(slices.Clone(p.Parts), func(part Part) bool { return slices.Contains(kept, part.Role) })
	d := Place(p)
	if d == nil {
		return nil
	}
	out := &Comparison{Keep: kept, Distorch: c.withLocalParts(d.Chosen, kept)}
	reload := d.Chosen.diffusionOption().Reload
	out.Distorch.LoadSeconds += reload
	out.Distorch.ImageSeconds += reload
	return out
}

// addQueue forecasts a queue on the workers, or as one image after another if that is faster.
func (c *Comparison) addQueue(workers []worker) {
	c.Distorch.QueueImageSeconds, c.QueueDevices = c.Distorch.ImageSeconds, c.Distorch.DevicesOf(Diffusion)
	if len(workers) == 0 {
		return
	}
	if seconds, devices := forecastQueue(workers); seconds*MinSpeedup <= c.Distorch.ImageSeconds {
		c.Distorch.QueueImageSeconds, c.QueueDevices = seconds, devices
	}
}

// placed is the result of a placement.
type placed struct {
	Option
	fits bool
}

// withCallCosts returns the problem as ComfyUI sees it, with the fixed cost of each call. Its searches are cached.
func (p Problem) withCallCosts() Problem {
	p.Parts = slices.Clone(p.Parts)
	for i := range p.Parts {
		p.Parts[i].Place = cachedWithCallCost(p.Parts[i])
		if stored := p.Parts[i].PlaceStored; stored != nil {
			p.Parts[i].PlaceStored = cachedWithCallCost(Part{Place: stored})
		}
	}
	return p
}

// cachedWithCallCost returns a [Part.Place] that adds the fixed cost of a call, and searches once for each argument.
func cachedWithCallCost(part Part) func([]Device) (Option, bool) {
	cache := map[string]placed{}
	return func(devices []Device) (Option, bool) {
		key := fmt.Sprintf("%q", devices)
		p, isCached := cache[key]
		if !isCached {
			p.Option, p.fits = part.Place(devices)
			p.Call += callSeconds + part.Recording
			cache[key] = p
		}
		return p.Option, p.fits
	}
}
