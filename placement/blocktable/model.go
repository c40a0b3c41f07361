// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktable

import (
	"fmt"
	"maps"
	"strings"

	"github.com/distorch/distorch/internal/base/edits"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/placement"
)

// shape has the properties of a workload that are not dimensions of the graph.
type shape struct {
	batch   int64
	element int64 // bytes of the compute dtype
}

// with fills in the model's defaults.
func (k Known) with(w Workload) Workload {
	def := func(v *int, own int) {
		if *v == 0 {
			*v = own
		}
	}
	if w.Width == 0 && w.Height == 0 {
		w.Width, w.Height = k.Default.Width, k.Default.Height
	}
	def(&w.Width, w.Height)
	def(&w.Height, w.Width)
	def(&w.Frames, max(k.Default.Frames, 1))
	def(&w.Text, k.Default.Text)
	def(&w.Batch, 1)
	own := maps.Clone(k.Default.Extra)
	if own != nil {
		maps.Copy(own, w.Extra)
		w.Extra = own
	}
	if w.Compute == "" {
		w.Compute = "bf16"
	}
	if w.Stored == "" {
		w.Stored = w.Compute
	}
	return w
}

func (k Known) shape(w Workload) (shape, error) {
	bad := func(field, format string, args ...any) error {
		return &WorkloadError{k.Name, field, fmt.Sprintf(format, args...)}
	}
	for _, f := range []struct {
		name       string
		v, at, lim int
	}{{"width", w.Width, pixelsPerToken, maxSide}, {"height", w.Height, pixelsPerToken, maxSide}, {"frames", w.Frames, 1, maxFrames}, {"text", w.Text, 1, maxText}, {"batch", w.Batch, 1, maxBatch}} {
		if f.v < f.at || f.v > f.lim {
			return shape{}, bad(f.name, "%d: must be %d to %d", f.v, f.at, f.lim)
		}
	}
	each := int(k.model.Traits().Latent.Frames)
	switch {
	case each <= 1 && w.Frames != 1:
		return shape{}, bad("frames", "%d: it makes pictures; leave frames out", w.Frames)
	case k.Default.Extra[graph.CachesDim] > 0: // the frames are those of one chunk
	case each > 1 && (w.Frames-1)%each != 0:
		near := (w.Frames-1)/each*each + 1
		return shape{}, bad("frames", "%d: must be 1 more than a multiple of %d, such as %d", w.Frames, each, near)
	}
	element, ok := map[placement.DType]int64{"bf16": 2, "f16": 2, "f32": 4}[w.Compute]
	if !ok {
		return shape{}, bad("compute dtype", "%q: must be bf16, f16 or f32", w.Compute)
	}
	return shape{batch: int64(w.Batch), element: element}, k.references(w)
}

// references checks a workload's reference images and mask.
func (k Known) references(w Workload) error {
	bad := func(field, format string, args ...any) error {
		return &WorkloadError{k.Name, field, fmt.Sprintf(format, args...)}
	}
	maximum := k.model.Traits().References.Max
	switch n := len(w.References); {
	case w.Mask && !takes(k.model, "attention_mask"):
		return bad("mask", "it takes no attention mask; leave mask out")
	case n > 0 && maximum == 0:
		return bad("ref", "no reference latents are counted for it; leave ref out")
	case n > maximum:
		return bad("ref", "%d reference latents: at most %d", n, maximum)
	}
	for _, r := range w.References {
		if min(r.Width, r.Height) < pixelsPerToken || max(r.Width, r.Height) > maxSide {
			return bad("ref", "%dx%d: must be %d to %d on each side", r.Width, r.Height, pixelsPerToken, maxSide)
		}
	}
	return nil
}

// Model returns the block table for a workload. The error is a *[WorkloadError].
//
// Weights that are stored smaller than the compute dtype are dequantised into a staging buffer in every forward.
// Larger ones are converted when they are loaded. The head and the tail are counted in the compute dtype, because
// files do not quantise them. Scratch is the segment's own peak, the transfer regions and the position tables.
func (k Known) Model(w Workload) (placement.Model, error) {
	m, _, err := k.ModelOf(k.Graph(), w)
	return m, err
}

// Graph returns the model's graph.
func (k Known) Graph() *graph.Model { return k.model.Build(arch.Options{}) }

// ModelOf is [Known.Model] for a rewrite of the model's graph. It also returns the program for one request.
func (k Known) ModelOf(g *graph.Model, w Workload) (placement.Model, *graph.Program, error) {
	w = k.with(w)
	s, err := k.shape(w)
	if err != nil {
		return placement.Model{}, nil, err
	}
	if _, ok := stored(w.Stored, 0, 0, 0); !ok {
		names := StoredNames()
		problem := fmt.Sprintf("%q: must be one of %s", w.Stored, strings.Join(names, ", "))
		if near := edits.Nearest(string(w.Stored), names); near != "" {
			problem += fmt.Sprintf("; did you mean %q?", near)
		}
		return placement.Model{}, nil, &WorkloadError{k.Name, "stored dtype", problem}
	}
	return k.derived(g, w, s)
}

// regions is the number of copies of the state around the blocks: two for the input, and two for the output.
const regions = 4
