// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"maps"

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
	tables := c.tables(r)
	if len(tables) == 1 {
		return nil
	}
	d := Place(c.problem(tables, r.Steps))
	if d == nil {
		return nil
	}
	out := &Report{Layout: d.Chosen, Reason: d.Reason(), TextEncoder: sizeOf(tables[TextEncoder]), VAE: sizeOf(tables[VAE]), Baseline: d.Baseline, Spread: d.Spread}
	out.ComfyUI = c.comfyUI(tables, r.Steps, alone).layout()
	return out
}

// NewComparison compares a model's workflow with ComfyUI alone on a node. alone is the forecast for a step of that
// ComfyUI, and is nil if the node has no GPU. gpus has the same forecast for each GPU of the cluster. If the sizes of
// the text encoder and the VAE are not known, only the steps count. The result is nil if neither the cluster nor
// ComfyUI can run the workflow. The caller sets IsNodeAssumed and Precision.
func NewComparison(c Cluster, r Request, node string, alone *report.ComfyUIAlone, gpus []report.ComfyUIAlone) *Comparison {
	tables := c.tables(r)
	comfyUI := c.comfyUI(tables, r.Steps, alone)
	comfyUI.Node.Name = node
	p := c.problem(tables, r.Steps)
	out := compare(p, comfyUI, c.listWorkers(tables, r.Steps, gpus, p.Devices, comfyUI.device()), r.Noun)
	if out == nil {
		return nil
	}
	if out.FileCopy = c.fileCopy(out); len(tables) > 1 {
		encoder, vae := sizeOf(tables[TextEncoder]), sizeOf(tables[VAE])
		out.TextEncoder, out.VAE = &encoder, &vae
	}
	return out
}

func sizeOf(m placement.Model) Size { return Size{m.Name, m.StoredDType, m.Weights()} }

// tables returns the block table of each part. It has only the diffusion model if the other sizes are not known.
func (c Cluster) tables(r Request) map[Role]placement.Model {
	if known, err := blocktable.Lookup(r.Model); err == nil && r.Words["text_tokens"] == 0 {
		r.Words = maps.Clone(r.Words)
		r.Words["text_tokens"] = int64(known.Default.Text)
	}
	tables := map[Role]placement.Model{Diffusion: c.Stored}
	if encoder, vae, isKnown := Tables(r); isKnown {
		tables[TextEncoder], tables[VAE] = encoder, vae
	}
	return tables
}

// comfyUI describes the parts inside a ComfyUI that has the given forecast for a step, which may be nil.
func (c Cluster) comfyUI(tables map[Role]placement.Model, steps int, alone *report.ComfyUIAlone) (out ComfyUI) {
	if alone == nil || !alone.Fits {
		return ComfyUI{IsUnknown: alone == nil}
	}
	var found bool
	out.Node, out.GPU, found = find(c.Machines, Device{alone.NodeName, alone.Device})
	seconds := map[Role]float64{Diffusion: float64(steps) * alone.StepSeconds}
	for _, role := range Roles() {
		m, isPart := tables[role]
		if role == VAE && isPart {
			m = tiled(m, out.GPU.Allocatable-out.GPU.Reserve)
		}
		if !found || isPart && !out.Add(role, m, seconds[role]) {
			return ComfyUI{IsUnknown: true}
		}
	}
	return out
}
