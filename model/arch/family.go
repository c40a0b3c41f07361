// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

// Family is a family of models: one architecture in all its sizes and variants.
type Family interface {
	// Name returns the identifier in graphs, records and configurations, such as "flux".
	Name() string
	// Title returns the name that users know, such as "FLUX.1".
	Title() string
	// Markers returns tensor names, without a prefix. Every file of the family has at least one of them.
	Markers() []string
	// Claims reports whether a model belongs to the family, judging only by its tensor names.
	Claims(own map[string]Tensor) bool
	// Recognise reads a model that Claims has accepted. The error is a *Refusal.
	Recognise(f File) (*Recognised, error)
	// Params parses hyper-parameters in the form that [HyperParameters] writes.
	Params(values map[string]string) (Params, error)
	// Smallest returns a model with only the kinds of tensors that all of the family's files have.
	Smallest() Params
	// Published returns the family's well-known models.
	Published() []Published
}

// Published describes a well-known model, so that it can be planned without its file.
type Published struct {
	Name     string // as users type it: "flux1-dev"
	Title    string // "FLUX.1 dev"
	Source   string // where its sizes are published
	Params   Params
	Branches int              // forwards per step: 2 with classifier-free guidance
	Workload map[string]int64 // its native size, as request parameters
}

// Params are the hyper-parameters of one model.
type Params interface {
	Arch() string // the family's name
	Build(Options) *graph.Model
	Traits() Traits
	Names() Names
	// Widen returns the model after a LoRA has enlarged a weight to the shape to.
	Widen(weight string, to tensor.Shape) (Params, error)
}

// Options choose between graphs of the same weights.
type Options struct {
	// OmitGuidance leaves the guidance embedding out, as ComfyUI does when a
	// request has none.
	OmitGuidance bool
	// ImageRows is the number of rows of an image's features, for models whose weights do not fix it. 0 selects
	// the number that the published models' encoders give.
	ImageRows int64
}

// Tensor is a tensor's entry in a checkpoint's header.
type Tensor struct {
	Shape tensor.Shape
	DType tensor.DType
	quantised.Form
}

// File is the header of one model in a checkpoint.
type File struct {
	Tensors  map[string]Tensor // by name without Prefix
	Prefix   string            // precedes their names in the file
	Metadata map[string]string
}
