// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package routes forecasts one prompt of ComfyUI on each of its routes: inside ComfyUI, on each other GPU alone, and on
// all GPUs together. It has no cost model of its own. The times come from packages placement, arithmetic and workflow,
// without the searches for queues, losses and explanations.
//
// The reconciler, the coordinator and package web import it. It is pure.
package routes

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// Model is the diffusion model of a sampling.
type Model struct {
	ID      string // of its file
	Partner string // the id of the other model of its pair, or empty
	Usual   planner.Usual
	IsVideo bool // its workload has frames
	IsRough bool // its architecture is unknown, so its working memory is a guess
	// Describe returns the forms, the machines and the baseline for a workload, once all nodes have copied the file.
	Describe func(words map[string]int64) (*planner.Placed, error)
}

// File is a file of the prompt.
type File struct {
	Bytes  placement.Bytes
	IsPart bool // it has no diffusion model
	// CopySeconds has the remaining time for each node that lacks the file. It is +Inf if the node cannot copy it.
	CopySeconds map[string]float64
}

// Question is a valid request whose names have been resolved.
type Question struct {
	Request
	Models []Model // one for each sampling
	Files  []File  // without duplicates
}

// Estimate is the forecast for one route.
type Estimate struct {
	Seconds     float64 `json:"seconds"`      // of the whole prompt, with its models loaded
	LoadSeconds float64 `json:"load_seconds"` // to read the files from disk, on the slowest node
	CopySeconds float64 `json:"copy_seconds"` // to copy the missing files, to the slowest node
	// Obstacle is a clause on why the prompt does not fit. If it is set, the times are 0.
	Obstacle string `json:"obstacle,omitempty"`
	// Devices compute the steps, as sorted NODE/DEVICE names. Only the estimates of agents have them.
	Devices []string `json:"devices,omitempty"`

	shortage *shortage
}

// Forecast has the estimates of a prompt. A route is nil or absent if there is no forecast for it.
type Forecast struct {
	Here     *Estimate            `json:"here,omitempty"`
	GPUs     map[string]*Estimate `json:"gpus"` // by NODE/DEVICE
	Together *Estimate            `json:"together,omitempty"`
	// ExceedsRAM is set if a diffusion model is larger than ComfyUI's GPU and RAM together.
	ExceedsRAM bool `json:"exceeds_ram"`
	// Advice is a sentence on the memory or the size with which the prompt would fit. It is set if no route fits.
	Advice string `json:"advice,omitempty"`
}

// sampling is the merged work of the samplers that use one model, or one pair, at one size.
type sampling struct {
	workflow.Sampling
	placed *planner.Placed
	size   Size
	// isGuess is set if the size or the architecture is assumed. A lack of working memory is then no obstacle.
	isGuess bool
}

// Answer forecasts a prompt. It fails only if a model does not accept its sampling's size or dtypes.
func Answer(q Question) (*Forecast, error) {
	samplings, err := q.describeSamplings()
	if err != nil {
		return nil, err
	}
	f := q.forecast(samplings)
	if !f.fits() {
		f.Advice = q.advise(f, samplings)
	}
	return f, nil
}

func (q Question) forecast(samplings []sampling) *Forecast {
	f := &Forecast{GPUs: map[string]*Estimate{}}
	f.Here, f.ExceedsRAM = q.forecastHere(samplings)
	for _, gpu := range q.GPUs {
		if e := q.forecastGPU(samplings, gpu); e != nil {
			f.GPUs[gpu.Device] = e
		}
	}
	f.Together = q.forecastTogether(samplings)
	return f
}

// estimates returns the estimates of all routes that have one, in a fixed order.
func (f *Forecast) estimates() []*Estimate {
	all := []*Estimate{f.Here, f.Together}
	for _, device := range slices.Sorted(maps.Keys(f.GPUs)) {
		all = append(all, f.GPUs[device])
	}
	return slices.DeleteFunc(all, func(e *Estimate) bool { return e == nil })
}

// fits reports whether a route is forecast to run the prompt.
func (f *Forecast) fits() bool {
	return slices.ContainsFunc(f.estimates(), func(e *Estimate) bool { return e.shortage == nil })
}

// describeSamplings merges the samplings, and builds their block tables. The largest one is first. It also has the
// text encoder and the VAE, if their sizes are known.
func (q Question) describeSamplings() ([]sampling, error) {
	var merged []sampling
	var models []Model
	for i, given := range q.Samplings {
		m := q.Models[i]
		words, size := m.completeWorkload(given.Size)
		at := -1
		for k := range merged {
			if merged[k].size == size && (models[k].ID == m.ID || models[k].Partner == m.ID) {
				at = k
			}
		}
		if at >= 0 {
			merged[at].Steps += given.Steps
			if models[at].ID != m.ID {
				merged[at].Models = 2
			}
			continue
		}
		placed, err := m.Describe(words)
		if err != nil {
			return nil, err
		}
		s := sampling{placed: placed, size: size}
		s.Request = workflow.Request{Model: m.Usual.Published, Words: words, Steps: given.Steps}
		s.Forwards, s.Images, s.Models = q.Forwards, max(1, q.Images), 1
		s.isGuess = m.IsRough || given.Width == 0 || given.Height == 0 || m.IsVideo && given.Frames == 0
		merged, models = append(merged, s), append(models, m)
	}
	slices.SortStableFunc(merged, func(a, b sampling) int { return cmp.Compare(b.size.pixels(), a.size.pixels()) })
	q.assumeParts(&merged[0])
	return merged, nil
}

func (s Size) pixels() int64 { return s.Width * s.Height * s.Frames }

// completeWorkload returns the words of a forward at a size, and that size without zeros.
func (m Model) completeWorkload(given Size) (map[string]int64, Size) {
	words, _, _ := planner.ParseWorkload(cmp.Or(m.Usual.Workload, "1024x1024")) // The usual workloads are valid.
	size := Size{cmp.Or(given.Width, words["width"]), cmp.Or(given.Height, words["height"]), 1}
	words["width"], words["height"] = size.Width, size.Height
	if m.IsVideo {
		size.Frames = cmp.Or(given.Frames, words["frames"], 1)
		words["frames"] = size.Frames
	}
	if m.Usual.Reference {
		words["ref0_width"], words["ref0_height"] = size.Width, size.Height
	}
	return words, size
}

// assumeParts gives a sampling the published text encoder and VAE, unless the prompt's files are too small for them.
// The size of the files also shows whether the encoder is quantised.
func (q Question) assumeParts(s *sampling) {
	const minFraction, maxQuantisedFraction = 0.2, 0.8 // of the encoder's size in bf16
	encoder, _, isKnown := workflow.Tables(s.Request)
	if !isKnown {
		return
	}
	otherBytes := -placement.Bytes(s.Models) * s.placed.Baseline.Stored.Weights()
	for _, f := range q.Files {
		otherBytes += f.Bytes
	}
	fraction := float64(otherBytes) / float64(encoder.Weights())
	s.HasParts, s.IsQuantised = fraction >= minFraction, fraction <= maxQuantisedFraction
}

// withFiles completes an estimate with the times to copy and to read the files. The nodes in parts need the files
// without a diffusion model, and those in sampling the others. It returns nil if a node cannot get a file.
func (q Question) withFiles(e Estimate, machines []placement.Node, sampling, parts []string) *Estimate {
	for _, node := range slices.Concat(sampling, parts) {
		var bytes placement.Bytes
		copySeconds := 0.0
		for _, f := range q.Files {
			if f.IsPart && slices.Contains(parts, node) || !f.IsPart && slices.Contains(sampling, node) {
				bytes += f.Bytes
				copySeconds += f.CopySeconds[node]
			}
		}
		e.CopySeconds = max(e.CopySeconds, copySeconds)
		e.LoadSeconds = max(e.LoadSeconds, float64(bytes)/diskRate(machines, node))
	}
	if math.IsInf(e.CopySeconds, 1) {
		return nil
	}
	return &e
}

// diskRate returns the bytes per second at which a node reads its files. An unknown disk counts as a slow NVMe drive.
func diskRate(machines []placement.Node, node string) float64 {
	const assumedRate = 1e9
	n := findNode(machines, node)
	return cmp.Or(n.Load, assumedRate)
}

// findNode returns the node of a name, or the zero Node.
func findNode(nodes []placement.Node, name string) placement.Node {
	i := slices.IndexFunc(nodes, func(n placement.Node) bool { return n.Label() == name })
	if i < 0 {
		return placement.Node{}
	}
	return nodes[i]
}
