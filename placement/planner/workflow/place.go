// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package workflow places the parts of a ComfyUI workflow together: text encoder, diffusion model and VAE. Parts that
// do not fit on a GPU together evict each other in every image, so a slower device can be the faster place for one.
//
// [Place] makes the decision, for the coordinator's reconciler and for `distorch plan`. [NewReport] calls it with the
// published sizes of a model's parts, and adds the forecast for ComfyUI alone. [NewComparison] answers whether one
// ComfyUI gains from the cluster, and which parts should stay inside it.
//
// The planner and the reconciler import it. It is pure: it must not import os, net, context, a logger or a clock.
//
// # Whole images
//
// The sizes and work of the published text encoders and VAEs were counted on ComfyUI's own classes. An encoder is
// assumed to be in bf16, or in fp8 beside a quantised model. Both ComfyUI and distorch evict only the weights that do
// not fit, and both convert an encoder's weights to f32 in every call. Qwen-Image 2.1's VAE is approximated from WAN
// 2.2's, and LTX-2 gets LTX-Video's.
//
// # Assumptions of the comparison
//
//   - The numerics are a loader's: stable, or one. A pair of models that shares tokens is swapped twice per image.
//   - Data on ComfyUI's machine is copied over loopback at 1 GB/s.
//   - A text encoder is recorded before each call to the cluster.
//   - A part that stays inside ComfyUI keeps the memory that the agent's plans leave on that GPU. If the agent's parts
//     evict each other there, it is loaded again for every prompt. A text encoder streams its other weights. A VAE and
//     LTX-2's encoder borrow memory from the agent instead.
//   - In a queue, ComfyUI and a worker on each other GPU compute whole prompts, each at the speed of ComfyUI alone on
//     that GPU. A GPU has no worker if it and its node's RAM cannot hold the diffusion model. The limits of a deployment
//     do not apply to workers, except its exclusions.
//   - A split model computes a queue's prompts one after another. That counts if it is faster than the workers.
//
// # Margins of the placement
//
// A part leaves ComfyUI's PC, or divides a step between PCs, only if that gains 10 %. Calibrations of equal GPUs differ
// by less, and a queue gains more from replicas. Sequence parallelism must gain 25 %, because a smaller gain depends on
// a link that is nearly saturated.
//
// The GPUs of other PCs that are at least half as fast as the first are kept for replicas. A text encoder or VAE moves
// there only if an image gains 25 %, because a prompt waits for the move, and the part takes a replica's memory.
package workflow

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/placement"
)

const (
	// maxFastDevices is the number of devices, the fastest first, on which each part is tried alone.
	maxFastDevices = 3
	// paybackImages is the number of images over which the time to move a part must pay off.
	paybackImages = 100
	// minGain is the smallest speed-up for which a part leaves the fastest GPU.
	minGain = 1.005
	// minGroupGain is the smallest speed-up of an image for which one step is divided between nodes. A queue gains
	// more from these nodes as replicas, and each switch between both loads the model again.
	minGroupGain = 1.1
	// minExchangeGain is the same for nodes that exchange data in every block. A smaller gain means that the link is
	// busy for most of a step, so that a small error in the link's forecast turns the gain into a loss.
	minExchangeGain = 1.25
	// minRemoteGain is the same for a diffusion model that leaves ComfyUI's node. ComfyUI's own prompts are the critical
	// path of a queue, and calibrations of equal GPUs differ by several percent.
	minRemoteGain = 1.1
	// minReplicaDeviceGain is the same for a text encoder or VAE on a device that is kept for a replica. Such a device
	// has at least minReplicaSpeed times the speed of the baseline's.
	minReplicaDeviceGain, minReplicaSpeed = 1.25, 0.5
)

// Role is the task of a part.
type Role string

// The roles, as recorded deployments name them.
const (
	TextEncoder Role = "text_encoder"
	Diffusion   Role = "diffusion"
	VAE         Role = "vae"
)

// Roles returns the roles in the order in which an image uses them.
func Roles() []Role { return []Role{TextEncoder, Diffusion, VAE} }

func (r Role) title() string {
	return map[Role]string{TextEncoder: "text encoder", Diffusion: "diffusion model", VAE: "VAE"}[r]
}

// Device names a device of a node.
type Device struct {
	Node string `json:"node_name"`
	ID   string `json:"device"`
}

func (d Device) isOnSameNode(other Device) bool { return d.Node == other.Node }

// Use is the memory that a part takes on one device and its node.
type Use struct {
	Device
	Peak    placement.Bytes // of the device
	RAM     placement.Bytes // of the node, while the part is loaded
	RAMCopy placement.Bytes // the weights on the device, which take RAM as far as they are evicted
}

// Option is one placement of a part. Its times are seconds.
type Option struct {
	Uses     []Use
	Call     float64 // of one call, with its transfers
	Transfer float64 // the part of Call that is spent on the network
	Busy     float64 // the part of Call in which its devices can take no other call
	FromRAM  float64 // to return after all its weights were evicted to RAM; 0: it cannot be evicted to RAM
	FromDisk float64 // to return after it was unloaded
	Move     float64 // once, to get there from its present place
	Reload   float64 // in every image, to load both models of a pair; only a [Comparison] counts it

	Class        string // the numerics class of its first stage
	IsReplicated bool   // it has several pipelines
	IsRemote     bool   // ComfyUI's node is known, and the diffusion model does not compute there
	IsGroup      bool   // its devices share tokens

	groupSwap float64 // see [Cluster.groupSwapSeconds]
	isStored  bool    // it is a result of [Part.PlaceStored]
}

// Devices returns the devices whose memory the option uses.
func (o Option) Devices() (out []Device) {
	for _, u := range o.Uses {
		if !slices.Contains(out, u.Device) {
			out = append(out, u.Device)
		}
	}
	return out
}

// joinsNodes reports whether several nodes work on one forward.
func (o Option) joinsNodes() bool {
	return !o.IsReplicated && slices.ContainsFunc(o.Uses, func(u Use) bool { return u.Node != o.Uses[0].Node })
}

// RequiredGain returns the speed-up that a part must have in this placement to be preferred to one on ComfyUI's node.
func (o Option) RequiredGain() float64 {
	switch {
	case o.joinsNodes() && o.IsGroup:
		return minExchangeGain
	case o.joinsNodes():
		return minGroupGain
	case o.IsRemote:
		return minRemoteGain
	}
	return 1
}

// Part is a model of a workflow.
type Part struct {
	Role  Role
	Calls int // per image: the sampler's steps, or 1
	// Recording is the time in which ComfyUI records a call before it sends it, in seconds. Only [Compare] counts it.
	Recording float64
	// Place returns the fastest placement on the given devices, or false if the part does not fit there. Nil means all
	// devices. A part that the user has placed returns that placement for any devices.
	Place func([]Device) (Option, bool)
	// PlaceStored is Place with the weights kept as they are in the file. That is a little slower than dequantising them
	// once, but leaves more memory to the other parts. It may be nil.
	PlaceStored func([]Device) (Option, bool)
}

// Problem is a workflow on a cluster.
type Problem struct {
	Parts   []Part   // in the order of [Roles]; one is the diffusion model
	Devices []Device // that may compute, the fastest first
	Memory  map[Device]placement.Bytes
	RAM     map[string]placement.Bytes // by node
	Speed   map[Device]float64         // in any unit; nil keeps no device for replicas
}

// Decision is the result of [Place].
type Decision struct {
	Chosen Layout
	// Baseline has all parts on the GPU where the diffusion model is fastest alone. If that is impossible, it is the
	// first layout that fits.
	Baseline Layout
	// Spread is the fastest layout in which the diffusion model may use all devices.
	Spread Layout
	// ForReplicas lists the devices that are kept for replicas of the diffusion model.
	ForReplicas []Device
}

// Place returns the layout with the fastest image, or nil if a part fits nowhere. It leaves the baseline only if an
// image becomes faster and a queue does not become slower. The search is exhaustive over a few options for each part.
func Place(p Problem) *Decision {
	at := slices.IndexFunc(p.Parts, func(part Part) bool { return part.Role == Diffusion })
	if at < 0 {
		return nil
	}
	spread, fits := p.Parts[at].Place(nil)
	if !fits {
		return nil
	}
	options := make([][]Option, len(p.Parts))
	var devices []Device
	options[at], devices = p.diffusionOptions(p.Parts[at], spread)
	for i, part := range p.Parts {
		if i != at {
			options[i] = part.aloneOn(devices)
		}
		if len(options[i]) == 0 {
			anywhere, fits := part.Place(nil)
			if !fits {
				return nil
			}
			options[i] = []Option{anywhere}
		}
	}
	var d *Decision
	for _, combination := range combinations(options) {
		l := p.Forecast(combination)
		if d == nil {
			d = &Decision{Chosen: l, Baseline: l, ForReplicas: p.replicaDevices(l)}
		}
		isKept := func(device Device) bool { return slices.Contains(d.ForReplicas, device) }
		l.displacesReplica = slices.ContainsFunc(slices.Concat(l.DevicesOf(TextEncoder), l.DevicesOf(VAE)), isKept)
		if l.ImageSeconds*minGain <= d.Baseline.ImageSeconds && l.QueueImageSeconds <= d.Baseline.QueueImageSeconds && l.cost() < d.Chosen.cost() {
			d.Chosen = l
		}
		if slices.Equal(combination[at].Devices(), spread.Devices()) && (d.Spread.Parts == nil || l.ImageSeconds < d.Spread.ImageSeconds) {
			d.Spread = l
		}
	}
	return d
}

// replicaDevices returns the devices that are kept for replicas. A large cluster has enough devices for all parts.
func (p Problem) replicaDevices(baseline Layout) (devices []Device) {
	if p.Speed == nil || len(p.Devices) > maxReplicas {
		return nil
	}
	first := baseline.DevicesOf(Diffusion)[0]
	for _, d := range p.Devices {
		isOnNode := func(l Location) bool { return slices.ContainsFunc(l.Devices, d.isOnSameNode) }
		if p.Speed[d] >= minReplicaSpeed*p.Speed[first] && !slices.ContainsFunc(baseline.Parts, isOnNode) {
			devices = append(devices, d)
		}
	}
	return devices
}

// diffusionOptions returns the placements of the diffusion model, the baseline's first, and the devices on which to
// try the other parts. spread is its placement on all devices.
func (p Problem) diffusionOptions(part Part, spread Option) (options []Option, devices []Device) {
	fast := p.Devices[:min(len(p.Devices), maxFastDevices)]
	options = part.aloneOn(fast)
	slices.SortStableFunc(options, func(a, b Option) int { return cmp.Compare(a.Call*a.RequiredGain(), b.Call*b.RequiredGain()) })
	options = append(options, spread)
	if part.PlaceStored != nil && len(p.Parts) > 1 {
		choices := [][]Device{options[0].Devices()}
		if spread.IsGroup && !spread.joinsNodes() { // Each of these GPUs has all weights, and so may fill up alike.
			choices = append(choices, spread.Devices())
		}
		for _, devices := range choices {
			if o, fits := part.PlaceStored(devices); fits {
				o.isStored = true
				options = append(options, o)
			}
		}
	}
	devices = append([]Device{options[0].Uses[0].Device}, fast...)
	var used, unused []Device
	for _, d := range p.Devices {
		if slices.Contains(spread.Devices(), d) {
			used = append(used, d)
		} else {
			unused = append(unused, d)
		}
	}
	devices = append(devices, unused[:min(1, len(unused))]...)
	if last := len(used) - 1; last > 1 { // it may leave its slowest device to the other parts
		if o, fits := part.Place(used[:last]); fits {
			options, devices = append(options, o), append(devices, used[last])
		}
	}
	return options, devices
}

// aloneOn returns the part's placement on each of the devices where it fits.
func (part Part) aloneOn(devices []Device) (out []Option) {
	for i, d := range devices {
		if slices.Contains(devices[:i], d) {
			continue
		}
		if o, fits := part.Place([]Device{d}); fits {
			out = append(out, o)
		}
	}
	return out
}

// combinations returns the Cartesian product. It begins with the first option of each part.
func combinations(options [][]Option) [][]Option {
	out := [][]Option{nil}
	for _, choices := range options {
		var longer [][]Option
		for _, prefix := range out {
			for _, o := range choices {
				longer = append(longer, append(slices.Clone(prefix), o))
			}
		}
		out = longer
	}
	return out
}
