// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamplan

import (
	"github.com/distorch/distorch/model/taehv"
	"github.com/distorch/distorch/placement"
)

// forecast sets the plan's frame rate and its time to the first frame. The parts work on different chunks at the
// same time, so the slowest part determines the rate.
func (p *Plan) forecast(o Options) {
	period := p.Decoder.ForwardSeconds
	p.FirstFrameSeconds = p.Decoder.ForwardSeconds
	for _, s := range p.Samplers {
		forwards := s.Steps
		if !o.StepPipeline {
			forwards++ // the commit
		}
		period = max(period, p.chunkSeconds(s, forwards))
		p.FirstFrameSeconds += s.firstChunkSeconds()
	}
	if p.Standby != nil {
		period = max(period, p.chunkSeconds(*p.Standby, 1))
	}
	p.FPS = float64(o.latentFrames()*taehv.FramesPerLatent) / period
	p.IsRealTime, p.ChangesOutput = p.FPS >= PlaybackFPS, o.StepPipeline
}

// latentFrames returns the latent frames of one chunk.
func (o Options) latentFrames() int64 {
	return (o.Frames + taehv.FramesPerLatent - 1) / taehv.FramesPerLatent
}

// chunkSeconds returns the time that a copy of the model needs for its forwards of one chunk. Forwards of
// different caches overlap, and a decoder on the same device delays them.
func (p *Plan) chunkSeconds(part Part, forwards int) float64 {
	plan := part.placed.Plan
	each := max(plan.Pipelines[0].Bottleneck, part.ForwardSeconds/float64(Request{Caches: part.Caches}.InFlight()))
	seconds := float64(float64(forwards) * each)
	for _, d := range p.Decoder.placed.Plan.Stages {
		for _, s := range plan.Stages {
			if s.Node == d.Node && s.Device == d.Device {
				seconds += d.Compute + d.DequantiseSeconds + d.Stall
			}
		}
	}
	return seconds
}

// firstChunkSeconds returns the time of a sampler's steps with empty caches and a new prompt.
func (part Part) firstChunkSeconds() float64 {
	m := part.placed.Problem.Model
	forward, prompt := part.ForwardSeconds, 0.0
	for _, s := range part.placed.Plan.Stages {
		device := findDevice(part.placed.Problem.Nodes, s.Node, s.Device)
		seconds := func(work placement.Cost) float64 {
			all, _ := device.ComputeSeconds(placement.Model{ComputeDType: m.ComputeDType, Tokens: m.Tokens, Head: work}) // a planned device has a rate
			return all * float64(s.Blocks) / float64(m.Blocks())
		}
		// A stage is never faster than the transfers of its offloaded blocks.
		forward -= min(seconds(m.Caches.Reading), max(0, s.Compute+s.DequantiseSeconds+s.Stall-s.Stream))
		prompt += seconds(m.Caches.Prompt)
	}
	return float64(float64(part.Steps)*forward) + prompt
}

// findDevice returns a node's device, or a new zero device if there is none.
func findDevice(nodes []placement.Node, node placement.NodeID, id string) *placement.Device {
	for _, n := range nodes {
		for i := range n.Devices {
			if n.ID == node && n.Devices[i].ID == id {
				return &n.Devices[i]
			}
		}
	}
	return &placement.Device{}
}
