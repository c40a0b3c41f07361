// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"slices"

	"github.com/distorch/distorch/placement"
)

// Sampling is the work of one diffusion model in a prompt, or of both models of a pair.
type Sampling struct {
	Request
	Forwards int  // of one step
	Images   int  // the rows of its batch, which may run in different numerics classes
	Models   int  // 2 if the prompt uses both models of a pair, and otherwise 1
	HasParts bool // its time includes the published text encoder and VAE
}

// Objective returns the objective with which a loader's deployment finishes a step first.
func (s Sampling) Objective() placement.Objective {
	if s.Forwards > 1 {
		return placement.Objective{Kind: placement.ObjectivePair}
	}
	return placement.Objective{Kind: placement.ObjectiveLatency}
}

// tablesOf returns the block table of each part that counts for a sampling.
func (c Cluster) tablesOf(s Sampling) map[Role]placement.Model {
	if !s.HasParts {
		s.Model = ""
	}
	return c.tables(s.Request)
}

// ForecastSampling returns the layout that loaders get for a sampling that runs alone. Only its parts and its
// ImageSeconds are meaningful. The cluster's plan must be for [Sampling.Objective].
func (c Cluster) ForecastSampling(s Sampling) Layout {
	perCall := min(s.Forwards, 2)
	calls := (s.Steps*s.Forwards + perCall - 1) / perCall
	p := c.problem(c.tablesOf(s), calls).withCallCosts()
	d := Place(p)
	if d == nil { // The sizes of the text encoder and the VAE are assumptions, so they must not rule a route out.
		s.HasParts = false
		return c.ForecastSampling(s)
	}
	best := d.Chosen
	if s.Forwards > perCall && len(d.Baseline.DevicesOf(Diffusion)) == 1 {
		if best.diffusionOption().IsReplicated { // Its time assumes that each replica gets half of the forwards.
			best = d.Baseline
		}
		if replicated := c.withReplicas(p, d.Baseline, s); replicated.ImageSeconds < best.ImageSeconds {
			best = replicated
		}
	}
	if s.Models > 1 {
		best.ImageSeconds += float64(s.Models) * p.switchSeconds(best)
	}
	return best
}

// maxReplicas is the number of devices, the fastest first, that may get a replica of the diffusion model.
const maxReplicas = 8

func (l Layout) diffusionIndex() int {
	return slices.IndexFunc(l.Parts, func(part Location) bool { return part.Role == Diffusion })
}

// diffusionOption returns the placement of the diffusion model. All parts must be on the cluster.
func (l Layout) diffusionOption() Option { return l.options[l.diffusionIndex()] }

// withReplicas returns a layout whose forwards are divided between replicas on all devices. The problem's calls have
// two forwards. The forwards of one image stay within one numerics class, and the images of a batch need not.
func (c Cluster) withReplicas(p Problem, l Layout, s Sampling) Layout {
	var all, sameClass []Option
	for _, device := range p.Devices[:min(len(p.Devices), maxReplicas)] {
		if o, fits := c.placeReplica(device); fits {
			all = append(all, o)
			if o.Class == l.diffusionOption().Class {
				sameClass = append(sameClass, o)
			}
		}
	}
	seconds, devices := divideStep(sameClass, s.Forwards, 1)
	if byImages, used := divideStep(all, s.Images, float64(s.Forwards)/float64(s.Images)); byImages < seconds {
		seconds, devices = byImages, used
	}
	if devices == nil {
		return l
	}
	seconds = max(seconds, float64(s.Forwards)*c.Problem.Model.MinStep)
	l.Parts = slices.Clone(l.Parts)
	l.Parts[l.diffusionIndex()].Devices = devices
	l.ImageSeconds += float64(s.Steps)*seconds - l.StepsSeconds
	return l
}

// divideStep returns the time in which replicas finish some jobs of so many forwards, and the devices that get one.
// A replica's call has two forwards.
func divideStep(replicas []Option, jobs int, forwards float64) (seconds float64, devices []Device) {
	if len(replicas) == 0 {
		return 0, nil
	}
	var jobSeconds []float64
	for _, o := range replicas {
		jobSeconds = append(jobSeconds, forwards*o.Call/2)
	}
	ends, counts := schedule(jobSeconds, jobs)
	for i, o := range replicas {
		if counts[i] > 0 {
			devices = append(devices, o.Devices()...)
		}
	}
	return slices.Max(ends), devices
}

// switchSeconds returns the time of a change between two models that both have a layout's placement.
func (p Problem) switchSeconds(l Layout) float64 {
	o := l.diffusionOption()
	exceedsDevice := func(u Use) bool { return u.Peak+u.RAMCopy > p.Memory[u.Device] }
	exceedsRAM := func(u Use) bool { return 2*u.RAM+u.RAMCopy > p.RAM[u.Node] }
	switch {
	case o.IsGroup:
		return o.groupSwap
	case !slices.ContainsFunc(o.Uses, exceedsDevice):
		return 0
	case o.FromRAM == 0 || slices.ContainsFunc(o.Uses, exceedsRAM):
		return o.FromDisk
	}
	return o.FromRAM
}

// ForecastSampling returns the seconds of a sampling inside ComfyUI, whose Parts must be empty. diffusion is the table
// of the stored weights. A part for which the GPU has no rate is left out.
func (c ComfyUI) ForecastSampling(s Sampling, diffusion placement.Model, stepSeconds float64) float64 {
	tables := Cluster{Stored: diffusion}.tablesOf(s)
	if encoder, isKnown := tables[TextEncoder]; isKnown {
		c.Add(TextEncoder, encoder, 0)
	}
	for range s.Models {
		c.Add(Diffusion, diffusion, float64(s.Steps)*stepSeconds/float64(s.Models))
	}
	if vae, isKnown := tables[VAE]; isKnown {
		c.Add(VAE, tiled(vae, c.GPU.Allocatable-c.GPU.Reserve), 0)
	}
	return c.layout().ImageSeconds
}
