// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package blocktable provides the block tables of published models by name, so that a model can be planned
// without its checkpoint. A block table lists the weights, work and activation sizes of each block, and is
// derived from the family's graph.
//
// The command line imports it. It is pure: it must not import os, net, context, sync, a logger or a clock.
package blocktable

import (
	"fmt"
	"maps"
	"strings"

	"github.com/distorch/distorch/internal/base/edits"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement"
)

// Known is a published model.
type Known struct {
	Name     string
	Title    string
	Source   string // where the shapes are published
	Branches int    // forwards per step: 2 with classifier-free guidance
	Default  Workload

	model arch.Params
}

const (
	pixelsPerToken = 16 // in each direction
	maxSide        = 16384
	maxFrames      = 4096
	maxText        = 8192
	maxBatch       = 64
)

// Workload is the request that a model is planned for. Zero values select the model's defaults.
type Workload struct {
	Width, Height int // pixels
	Frames        int // 1 for image models
	Text          int // tokens
	Batch         int // requests per forward; 0 means 1
	References    []Size
	Mask          bool // an attention mask is passed from block to block
	// Extra has the family's own request parameters, such as controls. A missing one takes the model's default.
	Extra map[string]int64

	Compute placement.DType // bf16, f16 or f32; empty means bf16
	Stored  placement.DType // dtype of the weights in the file; empty means Compute
}

// Size is the size of a reference image, in pixels.
type Size struct{ Width, Height int }

// UnknownModelError reports a name that is not a published model.
type UnknownModelError struct {
	Name, Nearest string
	Known         []string
}

func (e *UnknownModelError) Error() string {
	hint := ""
	if e.Nearest != "" {
		hint = fmt.Sprintf(", did you mean %q?", e.Nearest)
	}
	return fmt.Sprintf("no supported model is named %q%s (supported are %s)", e.Name, hint, strings.Join(e.Known, ", "))
}

// WorkloadError reports a workload that a model does not accept.
type WorkloadError struct {
	Model, Field, Problem string
}

func (e *WorkloadError) Error() string {
	return fmt.Sprintf("model %s: %s: %s", e.Model, e.Field, e.Problem)
}

// Lookup finds a model by its name, ignoring case. The error is an *[UnknownModelError].
func Lookup(name string) (Known, error) {
	low := strings.ToLower(name)
	for _, k := range all() {
		if k.Name == low {
			return k, nil
		}
	}
	names := Names()
	return Known{}, &UnknownModelError{Name: name, Nearest: edits.Nearest(low, names), Known: names}
}

// Names returns the names of the known models.
func Names() []string {
	var out []string
	for _, k := range all() {
		out = append(out, k.Name)
	}
	return out
}

// Params returns the number of parameters.
func (k Known) Params() int64 {
	n := int64(0)
	for _, shape := range k.model.Build(arch.Options{}).Weights() {
		elements, _ := shape.Elements() // the family's own graph cannot overflow
		n += elements
	}
	return n
}

// all returns the published models of all families.
func all() (out []Known) {
	for _, p := range families.Published() {
		w, more := p.Workload, maps.Clone(p.Workload)
		for _, word := range []string{"width", "height", "frames", "text_tokens"} {
			delete(more, word)
		}
		out = append(out, Known{
			Name: p.Name, Title: p.Title, Source: p.Source, Branches: p.Branches, model: p.Params,
			Default: Workload{Width: int(w["width"]), Height: int(w["height"]), Frames: int(w["frames"]), Text: int(w["text_tokens"]), Extra: more},
		})
	}
	return out
}
