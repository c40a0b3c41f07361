// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/report"
)

// Size describes a part that was planned from its published sizes.
type Size struct {
	Name        string          `json:"name"`
	Stored      placement.DType `json:"stored"`
	WeightBytes placement.Bytes `json:"weight_bytes"`
}

// Report is the forecast for a whole image, with text encoder and VAE on the cluster.
type Report struct {
	Layout              // the chosen one
	Reason      string  `json:"reason"`
	TextEncoder Size    `json:"text_encoder"`
	VAE         Size    `json:"vae"`
	Baseline    Layout  `json:"baseline"` // see [Decision]
	Spread      Layout  `json:"spread"`
	ComfyUI     *Layout `json:"comfyui_alone,omitempty"` // nil if ComfyUI alone cannot run the workflow
}

// NewReport places a published model's workflow. alone is the forecast for a step of ComfyUI alone, and may be nil. The
// result is nil if the sizes of the parts are not known, or if a part fits nowhere.
func NewReport(c Cluster, r Request, alone *report.ComfyUIAlone) *Report {
	if known, err := blocktable.Lookup(r.Model); err == nil && r.Words["text_tokens"] == 0 {
		r.Words = maps.Clone(r.Words)
		r.Words["text_tokens"] = int64(known.Default.Text)
	}
	encoder, vae, isKnown := Tables(r)
	if !isKnown {
		return nil
	}
	d := Place(c.problem(encoder, vae, r.Steps))
	if d == nil {
		return nil
	}
	size := func(m placement.Model) Size { return Size{m.Name, m.StoredDType, m.Weights()} }
	out := &Report{Layout: d.Chosen, Reason: d.Reason(), TextEncoder: size(encoder), VAE: size(vae), Baseline: d.Baseline, Spread: d.Spread}
	if alone != nil && alone.Fits {
		out.ComfyUI = c.comfyUILayout(Device{alone.NodeName, alone.Device}, []placement.Model{encoder, c.Stored, vae}, float64(r.Steps)*alone.StepSeconds)
	}
	return out
}

// comfyUILayout returns the forecast for ComfyUI alone on a GPU, or nil if a rate is missing. models has a table for
// each role. ComfyUI evicts only as many weights as it must, and reads them again from RAM, or from disk as far as RAM
// cannot hold all parts.
func (c Cluster) comfyUILayout(gpu Device, models []placement.Model, stepsSeconds float64) *Layout {
	n, d, found := find(c.Machines, gpu)
	if !found || d.HostToDevice == 0 {
		return nil
	}
	var l Layout
	var total float64
	weights, limits := make([]float64, len(models)), make([]float64, len(models)) // limits: for all weights while a part runs
	for i, role := range Roles() {
		m := models[i]
		scratch := slices.MaxFunc(m.Runs, func(a, b placement.Run) int { return cmp.Compare(a.Block.Scratch, b.Block.Scratch) }).Block.Scratch
		weights[i] = float64(m.Weights())
		limits[i], total = max(0, float64(d.Allocatable-d.Reserve-scratch)), total+weights[i]
		seconds, hasRate := d.ComputeSeconds(m)
		switch {
		case role == Diffusion:
			seconds = stepsSeconds
		case !hasRate:
			return nil
		default:
			seconds = max(seconds, (weights[i]-limits[i])/d.HostToDevice) // weights that do not fit are streamed
		}
		l.add(role, []Device{gpu}, seconds)
	}
	bytes := reloadedBytes(weights, limits)
	l.LoadSeconds = bytes / d.HostToDevice
	if disk := cmp.Or(n.Disk, n.Load); disk > 0 && !d.InRAM {
		l.LoadSeconds = max(l.LoadSeconds, min(bytes, total-float64(n.RAM))/disk)
	}
	l.ImageSeconds += l.LoadSeconds
	l.QueueImageSeconds = l.ImageSeconds
	return &l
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

// Table returns the layouts as the cells of a table. noun is "image" or "video". format shows a time in seconds.
func (r *Report) Table(noun string, format func(float64) string) (header []string, rows [][]string) {
	add := func(name string, l Layout) {
		row := []string{name}
		for _, seconds := range []float64{l.EncodeSeconds, l.LoadSeconds, l.StepsSeconds, l.DecodeSeconds, l.ImageSeconds, l.QueueImageSeconds} {
			row = append(row, format(seconds))
		}
		rows = append(rows, row)
	}
	add("distorch", r.Layout)
	if !r.Baseline.Equal(r.Layout) {
		add(r.Baseline.String(), r.Baseline)
	}
	if devices := len(r.Spread.DevicesOf(Diffusion)); devices > 1 && !r.Spread.Equal(r.Layout) && !r.Spread.Equal(r.Baseline) {
		add(fmt.Sprintf("steps on %d devices", devices), r.Spread)
	}
	if r.ComfyUI != nil {
		add("ComfyUI alone", *r.ComfyUI)
	}
	return []string{"WHOLE " + strings.ToUpper(noun), "ENCODE", "LOAD", "STEPS", "DECODE", "TOTAL", "IN A QUEUE"}, rows
}

// Lines returns the chosen layout and the assumed sizes, for a terminal.
func (r *Report) Lines() []string {
	return []string{
		"parts: " + r.Layout.String(),
		fmt.Sprintf("assumed: %s in %s (%s), %s (%s); the queue comes from two ComfyUIs",
			r.TextEncoder.Name, r.TextEncoder.Stored, r.TextEncoder.WeightBytes, r.VAE.Name, r.VAE.WeightBytes),
	}
}
