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

// Mode selects when a LoRA's weight difference is applied.
type Mode string

// The modes.
const (
	Add   Mode = "add"   // at run time, to a linear's result. The strength is an input.
	Merge Mode = "merge" // at load time, to the weight. The strength is fixed.
)

// Limits on the LoRAs of one deployment.
const (
	MaxUses     = 16
	MaxStrength = 100
)

// ParseMode parses a mode. The empty string means Add.
func ParseMode(s string) (Mode, error) {
	switch m := Mode(s); m {
	case "":
		return Add, nil
	case Add, Merge:
		return m, nil
	}
	return "", fmt.Errorf("LoRA mode %s: use %s or %s", plaintext.Quote(s), Add, Merge)
}

// CheckStrength rejects NaN and strengths beyond ±MaxStrength.
func CheckStrength(s float64) error {
	if !(math.Abs(s) <= MaxStrength) {
		return fmt.Errorf("LoRA strength %g: must be -%d to %d", s, MaxStrength, MaxStrength)
	}
	return nil
}

// Use is one LoRA of a deployment.
type Use struct {
	Name     string // display name
	Patch    *Patch
	Mode     Mode
	Strength float32 // fixed for Merge, and the requests' default for Add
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
	Params arch.Params             // the base's, unless a LoRA turns the model into another variant
	Stored map[string]tensor.DType // dtypes by resolved weight name, including computed weights
	// Computed holds the weights that Overlay computes instead of reading them from the checkpoint, by resolved name.
	Computed map[string]ComputedWeight
	// Added lists the uses in mode Add as indices of Uses. Their strengths are in StrengthInput in this order.
	Added  []int
	Uses   []Use
	Suffix string                  // of the numerics class: "+lora", "+lora-merge"
	shapes map[string]tensor.Shape // of the checkpoint's weights, as vectors or matrices
}

// StrengthInput names the request input [L] f32 that holds the strengths of the added LoRAs. It is sent with every
// step.
const StrengthInput = graph.LoRAStrength

// strengthTravel names the strengths as they pass from stage to stage.
const strengthTravel = graph.LoRAStrength + ".travel"

// ComputedWeight is a weight that Overlay computes.
type ComputedWeight struct {
	Shape  tensor.Shape
	DType  tensor.DType
	kind   madeKind
	target string // the weight that it changes
	first  int64  // first and count select the changed rows of target
	count  int64
	ranks  []int // one for each added use
	bias   bool  // the up matrix has one more column per added use, for its bias difference
	use    int   // the use that an elementwise difference or a LoKr factor belongs to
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

// part is one graph of a model and the number of blocks that run it.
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

// Apply returns the model b with LoRAs. For added LoRAs, the graph gets an input for the strengths, and nodes that
// add the difference after every changed linear, norm and table. If a layer is changed in one block of a run, the
// other blocks add zeros. Merged LoRAs do not change the graph.
//
// Computed weights are stored as compute, except that merged F32 and BF16 weights keep their dtype.
func Apply(b Base, compute tensor.DType, uses []Use) (*Model, error) {
	if len(uses) > MaxUses {
		return nil, fmt.Errorf("%d LoRAs, at most %d", len(uses), MaxUses)
	}
	r := &rewriter{base: b, compute: compute, out: &Model{Uses: slices.Clone(uses), Computed: map[string]ComputedWeight{}, Stored: maps.Clone(b.Stored)}}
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
			if len(r.shapes[name]) != 2 || len(view) != 2 || r.shapes[name][0] != view[0] { // otherwise keep the graph's shape, which may be wider
				r.out.shapes[name] = view
			}
		}
	}
	r.rewrite()
	r.merged()
	for name, m := range r.out.Computed {
		r.out.Stored[name] = m.DType
	}
	if len(r.out.Added) > 0 {
		r.out.Suffix = "+lora"
	}
	if r.mergedAny {
		r.out.Suffix += "+lora-merge"
	}
	r.out.Graph.OpSet = max(r.out.Graph.OpSet, r.out.Graph.MinOpSet())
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

// take validates the uses and sorts them into added and merged ones.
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
		case u.Strength == 0: // ignored entirely, including its replacements, as in ComfyUI
			u.Patch = newPatch()
		default:
			r.mergedAny = true
		}
	}
	return nil
}

// widened returns a copy of the base graph. If LoRAs widen input layers, it builds the graph again with the wider
// layers.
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

// cloned copies g, including every slice that a rewrite changes.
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

// rewrite adds the strength input and the nodes that follow changed layers.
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

// merged records the weights that change at load time.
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
			r.out.Computed[name] = ComputedWeight{Shape: r.shapes[name], DType: d, kind: madeMerged, target: name}
		}
	}
}
