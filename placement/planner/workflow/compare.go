// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/distorch/distorch/placement"
)

const (
	// callSeconds is the fixed cost of one call from ComfyUI to the cluster.
	callSeconds = 0.005
	// queuePrompts is the length of the queue that a comparison forecasts.
	queuePrompts = 200
	// minImageSpeedup is the lowest speed of one image, relative to ComfyUI alone, that a faster queue justifies.
	minImageSpeedup = 0.97
	// maxReplicas is the number of prompts that the node pack samples at once.
	maxReplicas = 8
	// minReplicaShare is the smallest share of a queue for which the coordinator adds a replica.
	minReplicaShare = 0.05
	// keepGain is the smallest speed-up for which a part stays inside ComfyUI.
	keepGain = 1.01
)

// MinRegroupGain is the fraction by which replicas must be faster than a group of the same devices, or the reverse,
// before the coordinator changes between them. Forecasts vary by less.
const MinRegroupGain = 0.1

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

// Compare decides which parts of a workflow stay inside ComfyUI, places the others with [Place], and compares the
// result with ComfyUI alone. It weighs one image and a queue equally. The result is nil if neither the cluster nor
// ComfyUI can run the workflow. noun is "image" or "video". The caller sets IsNodeAssumed and Precision.
func Compare(p Problem, c ComfyUI, noun string) *Comparison {
	p = p.withCallCosts()
	var roles []Role
	for _, part := range p.Parts {
		roles = append(roles, part.Role)
	}
	var best, bestMoved *Comparison // the latter has the diffusion model on the cluster, however slow one image is
	alone := c.layout()
	if alone != nil {
		best = &Comparison{Keep: roles, QueueDevices: []Device{c.device()}, Distorch: *alone}
	}
	// Without the diffusion model, the cluster would put the other parts on its fastest GPU, where they gain nothing.
	for _, kept := range [][]Role{{}, {TextEncoder}, {VAE}, {TextEncoder, VAE}} {
		if len(kept) > 0 && alone == nil || slices.ContainsFunc(kept, func(r Role) bool { return !slices.Contains(roles, r) }) {
			continue
		}
		candidate := p.forecastKeeping(c, kept)
		if candidate != nil && (bestMoved == nil || candidate.cost() < bestMoved.cost()) {
			bestMoved = candidate
		}
		if candidate == nil || alone != nil && alone.ImageSeconds < minImageSpeedup*candidate.Distorch.ImageSeconds {
			continue
		}
		if best == nil || candidate.cost() < best.cost() {
			best = candidate
		}
	}
	if best == nil {
		return nil
	}
	if best.Node, best.Alone = c.Node.Label(), alone; alone != nil {
		best.Speedup, best.QueueSpeedup = alone.ImageSeconds/best.Distorch.ImageSeconds, alone.ImageSeconds/best.Distorch.QueueImageSeconds
	}
	best.IsAloneUnknown = c.IsUnknown
	best.Text = best.sentence(noun, bestMoved)
	return best
}

// cost is the geometric mean of the times of one image and of a queued one, with a penalty for each part that stays.
func (c *Comparison) cost() float64 {
	cost := math.Sqrt(c.Distorch.ImageSeconds * c.Distorch.QueueImageSeconds)
	if slices.Contains(c.Keep, Diffusion) { // the other parts only follow it
		return cost * keepGain
	}
	for range c.Keep {
		cost *= keepGain
	}
	return cost
}

// forecastKeeping returns the forecast with some parts inside ComfyUI, or nil if another part fits nowhere.
func (p Problem) forecastKeeping(c ComfyUI, kept []Role) *Comparison {
	p.Parts = slices.DeleteFunc(slices.Clone(p.Parts), func(part Part) bool { return slices.Contains(kept, part.Role) })
	d := Place(p)
	if d == nil {
		return nil
	}
	out := &Comparison{Keep: kept, Distorch: c.withLocalParts(d.Chosen, kept)}
	q := queue{busy: map[Role]float64{}, taken: map[Device]placement.Bytes{}, layout: out.Distorch, encodesAhead: slices.Contains(kept, TextEncoder)}
	for _, part := range c.Parts {
		if slices.Contains(kept, part.Role) {
			q.busy[part.Role] = part.Seconds
		}
	}
	for i, o := range d.Chosen.options {
		if p.Parts[i].Role == Diffusion {
			q.first, q.steps = o, float64(p.Parts[i].Calls)
			continue
		}
		q.busy[p.Parts[i].Role] = o.Busy
		for _, u := range o.Uses {
			q.taken[u.Device] += u.Peak
		}
	}
	out.Distorch.LoadSeconds += q.first.Reload
	out.Distorch.ImageSeconds += q.first.Reload
	out.Distorch.QueueImageSeconds, out.QueueDevices = q.forecast(q.replicas(p))
	out.Distorch.QueueImageSeconds += q.first.Reload
	if len(kept) == 0 && len(out.QueueDevices) > 1 {
		if shared, canShare := q.withSharedGPU(p); canShare {
			out.useQueueIfFaster(shared.forecast(shared.replicas(p)))
		}
	}
	if q.first.IsGroup && !p.KeepsGroups {
		q.first.IsReplicated = true
		if replicas := q.replicas(p); callInterval(replicas)*(1+MinRegroupGain) <= q.first.Call+q.first.Reload/q.steps {
			out.useQueueIfFaster(q.forecast(replicas))
		}
	}
	return out
}

// callInterval returns the seconds between the results of replicas that are all busy.
func callInterval(replicas []Option) float64 {
	rate := 0.0
	for _, o := range replicas {
		rate += 1 / o.Call
	}
	return 1 / rate
}

// useQueueIfFaster replaces the forecast of the queue if seconds is a shorter time per prompt.
func (c *Comparison) useQueueIfFaster(seconds float64, devices []Device) {
	if seconds < c.Distorch.QueueImageSeconds {
		c.Distorch.QueueImageSeconds, c.QueueDevices = seconds, devices
	}
}

// queue is a long queue of one ComfyUI. Each replica of the diffusion model samples whole prompts, while the text
// encoder and the VAE serve all prompts from their places.
type queue struct {
	layout Layout
	first  Option // the diffusion model's placement for one image
	steps  float64
	busy   map[Role]float64           // seconds per prompt in which another part occupies its devices
	taken  map[Device]placement.Bytes // by other parts
	// encodesAhead is set if ComfyUI's own encoder has a prompt's conditioning ready before a replica becomes free.
	encodesAhead bool
}

// replicas returns the placements that sample prompts: the loaded ones, and one on each other device.
func (q queue) replicas(p Problem) []Option {
	var added []Option
	var sampling []Device
	loaded, class := q.first.Devices(), ""
	if !q.first.IsReplicated {
		sampling, class = q.first.Devices(), q.first.Class
	}
	for _, d := range p.Devices {
		taken, isLoaded := q.taken[d], slices.Contains(loaded, d)
		if slices.Contains(sampling, d) || len(added) == maxReplicas {
			continue
		}
		if isLoaded { // the layout has counted the evictions there
			taken = 0
		}
		o, fits := p.Replica(d, taken)
		if !fits || p.HasOneClass && o.Class != cmp.Or(class, o.Class) {
			continue
		}
		if isLoaded && !q.first.IsGroup {
			o.FromDisk = 0
		}
		added, sampling, class = append(added, o), append(sampling, d), cmp.Or(class, o.Class)
	}
	slices.SortStableFunc(added, func(a, b Option) int { return cmp.Compare(a.Call, b.Call) })
	if !q.first.IsReplicated {
		added = slices.Insert(added, 0, q.first)
	} else if len(added) == 0 {
		added = []Option{q.first}
	}
	rate := 0.0
	for i, o := range added {
		rate += 1 / o.Call
		isLoaded := slices.Contains(q.first.Devices(), o.Uses[0].Device)
		if i == min(cmp.Or(p.MaxReplicas, maxReplicas), maxReplicas) || !isLoaded && 1/o.Call < minReplicaShare*rate {
			return added[:i]
		}
	}
	return added
}

// forecast returns the time per prompt, and the devices that sample.
func (q queue) forecast(replicas []Option) (seconds float64, devices []Device) {
	var jobs []float64
	serial, start := q.layout.LoadSeconds+q.layout.DecodeSeconds, 0.0 // ComfyUI waits for every decoding
	for i, o := range replicas {
		shared := func(role Role) float64 { // the seconds per prompt that a part takes from this replica
			if slices.ContainsFunc(q.layout.DevicesOf(role), func(d Device) bool { return slices.Contains(o.Devices(), d) }) {
				return q.busy[role]
			}
			return 0
		}
		if jobs = append(jobs, q.steps*o.Call); !q.encodesAhead || i == 0 {
			jobs[i] += q.layout.EncodeSeconds - shared(TextEncoder) // it waits for its own encoding
		}
		taken := shared(TextEncoder)
		if i > 0 {
			taken, start = taken+shared(VAE), max(start, o.FromDisk)
		}
		serial += taken * jobs[0] / jobs[i] // as the same share of the first replica's throughput
	}
	_, counts := schedule(jobs, serial, queuePrompts, start)
	for i, o := range replicas {
		if counts[i] > 0 {
			devices = append(devices, o.Devices()...)
		}
	}
	seconds = max(QueueSeconds(jobs, serial, queuePrompts, start)/queuePrompts, q.busy[TextEncoder])
	if seconds >= q.layout.ImageSeconds {
		return q.layout.ImageSeconds, q.first.Devices()
	}
	return seconds, devices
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
	p.Replica = cachedReplicas(p.Replica)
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

// cachedReplicas is like cachedWithCallCost for [Problem.Replica], which may be nil.
func cachedReplicas(place func(Device, placement.Bytes) (Option, bool)) func(Device, placement.Bytes) (Option, bool) {
	cache := map[Use]placed{}
	return func(d Device, taken placement.Bytes) (Option, bool) {
		key := Use{Device: d, Peak: taken}
		p, isCached := cache[key]
		if !isCached && place != nil {
			p.Option, p.fits = place(d, taken)
			p.Call += callSeconds
			cache[key] = p
		}
		return p.Option, p.fits
	}
}
