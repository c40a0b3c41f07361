// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Mode says when a difference is added.
type Mode string

// The modes.
const (
	Add   Mode = "add"   // to a linear's result at run time; the strength is an input
	Merge Mode = "merge" // to the weight when it is loaded; the strength is fixed
)

// Bounds on what a deployment may ask for.
const (
	MaxUses     = 16
	MaxStrength = 100
)

// ParseMode reads a mode; "" is Add.
func ParseMode(s string) (Mode, error) {
	switch m := Mode(s); m {
	case "":
		return Add, nil
	case Add, Merge:
		return m, nil
	}
	return "", fmt.Errorf("LoRA mode %s: use %s or %s", plaintext.Quote(s), Add, Merge)
}

// CheckStrength refuses strengths that are no numbers or senseless.
func CheckStrength(s float64) error {
	if !(math.Abs(s) <= MaxStrength) {
		return fmt.Errorf("LoRA strength %g: must be -%d to %d", s, MaxStrength, MaxStrength)
	}
	return nil
}

// Use is one LoRA of a deployment.
type Use struct {
	Name     string // for people
	Patch    *Patch
	Mode     Mode
	Strength float32 // of Merge; what requests get that name none, of Add
}

// Base is a model without LoRAs.
type Base struct {
	Graph   *graph.Model
	Params  arch.Params
	Options arch.Options
	Stored  map[string]tensor.DType // of the checkpoint, by resolved weight name
}

// Model is a model with its LoRAs.
type Model struct {
	Graph  *graph.Model
	Params arch.Params             // the base's, unless a LoRA makes it another variant
	Stored map[string]tensor.DType // by resolved weight name; of made weights, what they are made as
	// Made are the weights that are not the checkpoint's as they are there, by
	// resolved name.
	Made map[string]Made
	// Added are the uses that have a strength in the input StrengthInput, in its
	// order, as indices of Uses.
	Added  []int
	Uses   []Use
	Suffix string                  // of the numerics class: "+lora", "+lora-merge"
	shapes map[string]tensor.Shape // of the checkpoint's weights, as vectors or matrices
}

// StrengthInput is the request input [L] f32 of the strengths of added LoRAs;
// it comes with every step.
const StrengthInput = graph.LoRAStrength

// strengthTravel is the same value on its way from stage to stage.
const strengthTravel = graph.LoRAStrength + ".travel"

// Made is a weight that Overlay computes.
type Made struct {
	Shape  tensor.Shape
	DType  tensor.DType
	kind   madeKind
	target string // the weight that it changes
	first  int64  // of the rows of target that it changes, and how many
	count  int64
	ranks  []int // of every added use
	bias   bool  // an up with a column for every added use: its difference of the bias
	use    int   // of an elementwise difference or a factor of LoKr
	factor factors
}

type madeKind uint8

const (
	madeMerged madeKind = iota
	madeDown
	madeUp
	madeFactorA
	madeFactorB
	madeDifference
)

// part is a graph of a model and how often it is run with other weights.
type part struct {
	graph *graph.Graph
	count int64
	head  bool
}

func parts(g *graph.Model) []part {
	out := []part{{&g.Head, 1, true}}
	for i := range g.Runs {
		r := &g.Runs[i]
		if r.Entry != nil {
			out = append(out, part{r.Entry, 1, false})
		}
		out = append(out, part{&r.Block, r.Count, false})
	}
	return append(out, part{&g.Tail, 1, false})
}

// Apply puts LoRAs on a model: the graph gets an input for the strengths of the
// added ones and, behind every linear, norm and table that they change, nodes
// that add the difference. Merged ones change no graph. A layer that one block of a run
// has changed is changed by zeros in the others. compute is the dtype that made
// weights rest in, except that merged ones of F32 and BF16 weights keep those.
func Apply(b Base, compute tensor.DType, uses []Use) (*Model, error) {
	if len(uses) > MaxUses {
		return nil, fmt.Errorf("%d LoRAs, at most %d", len(uses), MaxUses)
	}
	r := &rewriter{base: b, compute: compute, out: &Model{Uses: slices.Clone(uses), Made: map[string]Made{}, Stored: maps.Clone(b.Stored)}}
	if err := r.take(); err != nil {
		return nil, err
	}
	var err error
	if r.out.Graph, err = r.widened(); err != nil {
		return nil, err
	}
	r.shapes = r.out.Graph.Weights()
	r.out.shapes = maps.Clone(r.shapes)
	for i := range r.out.Uses {
		for name, view := range r.out.Uses[i].Patch.views {
			if len(r.shapes[name]) != 2 || len(view) != 2 || r.shapes[name][0] != view[0] { // else the graph's, which may be wider
				r.out.shapes[name] = view
			}
		}
	}
	r.rewrite()
	r.merged()
	for name, m := range r.out.Made {
		r.out.Stored[name] = m.DType
	}
	if len(r.out.Added) > 0 {
		r.out.Suffix = "+lora"
	}
	if r.mergedAny {
		r.out.Suffix += "+lora-merge"
	}
	r.out.Graph.OpSet = max(r.out.Graph.OpSet, r.out.Graph.LeastOpSet())
	if err := graph.Validate(r.out.Graph); err != nil {
		return nil, fmt.Errorf("model with LoRAs: %w", err)
	}
	return r.out, nil
}

type rewriter struct {
	base    Base
	compute tensor.DType
	out     *Model
	shapes  map[string]tensor.Shape
	// mergedAny says that a use changes weights when they are loaded.
	mergedAny bool
}

// take checks the uses.
func (r *rewriter) take() error {
	for i := range r.out.Uses {
		u := &r.out.Uses[i]
		if u.Mode != Add && u.Mode != Merge {
			return fmt.Errorf("LoRA %s: mode %s: use %s or %s", u.Name, plaintext.Quote(string(u.Mode)), Add, Merge)
		}
		if err := errors.Join(u.Patch.Err(), CheckStrength(float64(u.Strength))); err != nil {
			return fmt.Errorf("LoRA %s: %w", u.Name, err)
		}
		switch {
		case u.Mode == Add:
			r.out.Added = append(r.out.Added, i)
		case u.Strength == 0: // nothing of it counts, not even what it replaces, as in ComfyUI
			u.Patch = newPatch()
		default:
			r.mergedAny = true
		}
	}
	return nil
}

// widened is the base's graph, or that with the input layers which the LoRAs
// make wider; in either case with no graph shared.
func (r *rewriter) widened() (*graph.Model, error) {
	wider := map[string]tensor.Shape{}
	for i := range r.out.Uses {
		for name, s := range r.out.Uses[i].Patch.Wider {
			if old, ok := wider[name]; ok && !old.Equal(s) {
				return nil, fmt.Errorf("LoRAs make %s %v and %v; use only one of them in a deployment", name, old, s)
			}
			wider[name] = s
		}
	}
	r.out.Params = r.base.Params
	if len(wider) == 0 {
		return cloned(r.base.Graph), nil
	}
	p := r.base.Params
	for _, name := range slices.Sorted(maps.Keys(wider)) {
		var err error
		if p, err = p.Widen(name, wider[name]); err != nil {
			return nil, err
		}
	}
	r.out.Params = p
	return p.Build(r.base.Options), nil
}

// cloned shares no slice that a rewrite changes.
func cloned(g *graph.Model) *graph.Model {
	m := *g
	m.Inputs, m.Travel, m.Runs = slices.Clone(g.Inputs), slices.Clone(g.Travel), slices.Clone(g.Runs)
	m.Constants = slices.Clone(g.Constants)
	for i := range m.Runs {
		if e := m.Runs[i].Entry; e != nil {
			c := *e
			m.Runs[i].Entry = &c
		}
	}
	for _, p := range parts(&m) {
		p.graph.Values, p.graph.Inputs, p.graph.Outputs = slices.Clone(p.graph.Values), slices.Clone(p.graph.Inputs), slices.Clone(p.graph.Outputs)
		p.graph.Weights, p.graph.Nodes, p.graph.Constants = slices.Clone(p.graph.Weights), slices.Clone(p.graph.Nodes), slices.Clone(p.graph.Constants)
	}
	return &m
}

// rewrite adds the input of strengths and what is behind linears.
func (r *rewriter) rewrite() {
	if len(r.out.Added) == 0 {
		return
	}
	m := r.out.Graph
	shape := []graph.Expr{graph.Int(int64(len(r.out.Added)))}
	input := graph.Value{Name: StrengthInput, Shape: shape, Kind: graph.F32}
	travel := graph.Value{Name: strengthTravel, Shape: shape, Kind: graph.F32}
	m.Inputs, m.Travel = append(m.Inputs, input), append(m.Travel, travel)
	r.chooseElementwise()
	for _, p := range parts(m) {
		r.part(p, input, travel)
	}
}

// merged lists the weights that change when they are loaded.
func (r *rewriter) merged() {
	for i := range r.out.Uses {
		u := &r.out.Uses[i]
		names := append(slices.Collect(maps.Keys(u.Patch.Set)), slices.Collect(maps.Keys(u.Patch.Wider))...)
		if u.Mode == Merge {
			names = append(names, slices.Collect(maps.Keys(u.Patch.Pairs))...)
			names = append(names, slices.Collect(maps.Keys(u.Patch.Full))...)
			names = append(names, slices.Collect(maps.Keys(u.Patch.Products))...)
			names = append(names, slices.Collect(maps.Keys(u.Patch.towards))...)
		}
		for _, name := range names {
			d := r.base.Stored[name]
			if d != tensor.F32 && d != tensor.BF16 {
				d = r.compute
			}
			r.out.Made[name] = Made{Shape: r.shapes[name], DType: d, kind: madeMerged, target: name}
		}
	}
}
