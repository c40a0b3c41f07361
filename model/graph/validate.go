// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/tensor"
)

// Bounds of a valid Model.
const (
	maxDims      = 64
	maxRuns      = 64
	maxBlocks    = 1 << 12
	maxValues    = 1 << 12
	maxNodes     = 1 << 12
	maxNameBytes = 256
	maxRank      = 8
	maxParts     = 64
	maxElements  = 1 << 43 // of a value at the largest dimensions
	maxWeight    = 1 << 36 // elements of one weight
)

// Validate checks a model from an untrusted source. It requires that:
//
//   - operations are known, and have the right arity, attributes, kinds and shapes
//   - only the outputs of a split are empty at the largest dimensions, or have a shape that depends on a Choice
//   - every value is defined once, before its use
//   - the input and the output of each cache can share a buffer
//   - consecutive runs fit together, names are unique, and sizes are bounded
//
// Shapes are checked at four samples of the free dimensions: the smallest, the largest and two mixed ones.
// Specialise checks them again. The error names the location and the fault. No allocation depends on a
// size that the model declares.
func Validate(m *Model) error {
	if m == nil {
		return fmt.Errorf("no model")
	}
	if m.OpSet == 0 || m.OpSet > OpSet {
		return fmt.Errorf("model %s needs op set %d, this build has %d", quote(m.Arch), m.OpSet, OpSet)
	}
	if err := checkName("architecture", m.Arch); err != nil {
		return err
	}
	if err := m.validateDims(); err != nil {
		return err
	}
	if err := m.validateStructure(); err != nil {
		return err
	}
	if err := m.validateChoices(); err != nil {
		return err
	}
	if err := m.validateCaches(); err != nil {
		return err
	}
	for i, dims := range m.samplePoints() {
		if err := m.validateAt(dims, i == largestPoint); err != nil {
			return err
		}
	}
	if needed := m.MinOpSet(); m.OpSet < needed {
		return fmt.Errorf("model %s declares op set %d, but uses features of op set %d", quote(m.Arch), m.OpSet, needed)
	}
	return nil
}

func quote(s string) string { return strconv.Quote(plaintext.Truncate(s, maxNameBytes, "…")) }

func checkName(what, name string) error {
	if name == "" || len(name) > maxNameBytes || !utf8.ValidString(name) || strings.ContainsAny(name, "\x00\n\r") {
		return fmt.Errorf("%s has the name %s: must be 1 to %d bytes of text", what, quote(name), maxNameBytes)
	}
	return nil
}

// isIdentifier reports whether s is a valid name for a dimension. Such names cannot be confused with
// numbers or operators, so expressions can be compared by their text.
func isIdentifier(s string) bool {
	for i, c := range s {
		letter := 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z'
		if !letter && (i == 0 || c != '_' && (c < '0' || c > '9')) {
			return false
		}
	}
	return s != "" && len(s) <= maxNameBytes
}

func (m *Model) validateDims() error {
	if len(m.Dims) == 0 || len(m.Dims) > maxDims {
		return fmt.Errorf("model %s has %d dimensions, must be 1 to %d", m.Arch, len(m.Dims), maxDims)
	}
	known := Dims{}
	for _, d := range m.Dims {
		if !isIdentifier(d.Name) {
			return fmt.Errorf("dimension %s: a name is a letter followed by letters, digits and _", quote(d.Name))
		}
		if _, dup := known[d.Name]; dup {
			return fmt.Errorf("dimension %q is defined twice", d.Name)
		}
		if d.Derived != nil {
			v, err := d.Derived.Eval(known)
			if err != nil {
				return fmt.Errorf("dimension %q: %w", d.Name, err)
			}
			if d.Derived.mayShrink() {
				return fmt.Errorf("dimension %q is %v, %s", d.Name, d.Derived, growthRule)
			}
			if d.Request != "" || d.Unit != 0 || d.Choice || d.Default != nil {
				return fmt.Errorf("dimension %q is derived and cannot be requested", d.Name)
			}
			known[d.Name] = v
			continue
		}
		if d.Min < 0 || d.Max < max(d.Min, 1) || d.Max > MaxExtent {
			return fmt.Errorf("dimension %q has bounds %d..%d", d.Name, d.Min, d.Max)
		}
		if len(d.Request) > maxNameBytes || d.Unit < 0 || d.Unit > MaxExtent || (d.Request == "") != (d.Unit == 0) {
			return fmt.Errorf("dimension %q has an invalid request parameter or unit", d.Name)
		}
		if d.Default != nil {
			if _, err := d.Default.Eval(known); err != nil {
				return fmt.Errorf("dimension %q: default value: %w", d.Name, err)
			}
			if d.Default.mayShrink() {
				return fmt.Errorf("dimension %q has the default %v, %s", d.Name, d.Default, growthRule)
			}
		}
		known[d.Name] = d.Max
	}
	return nil
}

// validateStructure checks everything that does not depend on dimensions.
func (m *Model) validateStructure() error {
	if len(m.Runs) == 0 || len(m.Runs) > maxRuns {
		return fmt.Errorf("model %s has %d runs of blocks, must be 1 to %d", m.Arch, len(m.Runs), maxRuns)
	}
	if err := m.validateInterface(); err != nil {
		return err
	}
	blocks := int64(0)
	for i := range m.Runs {
		r := &m.Runs[i]
		if err := checkName("run", r.Name); err != nil {
			return err
		}
		if r.Count < 1 || r.Count > maxBlocks {
			return fmt.Errorf("run %s has %d blocks, must be 1 to %d", r.Name, r.Count, maxBlocks)
		}
		blocks += r.Count
		for j := range i {
			if m.Runs[j].Name == r.Name {
				return fmt.Errorf("run %s is defined twice", r.Name)
			}
		}
		if err := checkValues("state of "+r.Name, r.State); err != nil {
			return err
		}
	}
	if blocks > maxBlocks {
		return fmt.Errorf("model %s has %d blocks, at most %d", m.Arch, blocks, maxBlocks)
	}
	weights := weightClaims{}
	return m.eachGraph(func(p modelPart) error {
		if err := p.graph.validate(p.reads, p.outputs, m.Constants); err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
		for _, w := range p.graph.Weights {
			if _, _, _, ok := parseTemplate(w.Name); ok != (p.blocks > 0) {
				return fmt.Errorf("%s: weight %q: the block number {i} belongs in the weights of blocks and nowhere else", p.name, w.Name)
			}
			if !weights.claim(w.Name, max(p.blocks, 1)) {
				return fmt.Errorf("%s: weight %q is used by two parts of the model", p.name, w.Name)
			}
		}
		return nil
	})
}

func (m *Model) validateInterface() error {
	inputs := slices.Clone(m.Inputs)
	for i := range inputs {
		inputs[i].PerStep = false // checkValues rejects this flag, which only inputs may have
	}
	if err := checkValues("inputs", inputs); err != nil {
		return err
	}
	if err := checkValues("output", []Value{m.Output}); err != nil {
		return err
	}
	if len(m.Travel) > 0 {
		if err := checkValues("travelling values", m.Travel); err != nil {
			return err
		}
	}
	if len(m.Constants) > maxDims {
		return fmt.Errorf("%d constants, at most %d", len(m.Constants), maxDims)
	}
	seen := map[string]bool{}
	for _, c := range m.Constants {
		if err := checkName("constant", c.Name); err != nil {
			return err
		}
		if seen[c.Name] {
			return fmt.Errorf("constant %q is defined twice", c.Name)
		}
		seen[c.Name] = true
		if slices.ContainsFunc(c.Shape, Expr.mayShrink) {
			return fmt.Errorf("constant %q is %v, %s", c.Name, c.Shape, growthRule)
		}
		if err := c.validate(); err != nil {
			return fmt.Errorf("constant %q: %w", c.Name, err)
		}
	}
	for _, v := range slices.Concat(m.Inputs, m.Travel) {
		if seen[v.Name] {
			return fmt.Errorf("%q names both a constant and a value", v.Name)
		}
	}
	return nil
}

func checkValues(what string, vs []Value) error {
	if len(vs) == 0 || len(vs) > maxDims {
		return fmt.Errorf("%s: %d values, must be 1 to %d", what, len(vs), maxDims)
	}
	seen := map[string]bool{}
	for _, v := range vs {
		if err := checkValue(v); err != nil {
			return fmt.Errorf("%s: %w", what, err)
		}
		if slices.ContainsFunc(v.Shape, Expr.mayShrink) {
			return fmt.Errorf("%s: value %q is %v, %s", what, v.Name, v.Shape, growthRule)
		}
		if seen[v.Name] {
			return fmt.Errorf("%s: value %q is defined twice", what, v.Name)
		}
		seen[v.Name] = true
	}
	return nil
}

// growthRule explains why a shape is rejected. Memory is planned for the largest dimensions, so no value
// may grow in a smaller request. The outputs of a split are exempt because they are views.
const growthRule = "which may grow when a dimension shrinks: only the outputs of a split may"

func checkValue(v Value) error {
	if err := checkName("value", v.Name); err != nil {
		return err
	}
	if v.Kind != Compute && v.Kind != F32 {
		return fmt.Errorf("value %q has an unknown kind", v.Name)
	}
	if v.PerStep {
		return fmt.Errorf("value %q is marked as per-step, but is not an input of the model", v.Name)
	}
	if len(v.Shape) == 0 || len(v.Shape) > maxRank {
		return fmt.Errorf("value %q has %d dimensions, must be 1 to %d", v.Name, len(v.Shape), maxRank)
	}
	return nil
}

// modelPart is one graph of a model, with the values that it may read and must output.
type modelPart struct {
	name    string
	graph   *Graph
	reads   []Value
	outputs []Value
	blocks  int64 // the run's number of blocks; 0 for the head, entries and tail
	caches  []Cache
}

// eachGraph visits head, entries, blocks and tail in order.
func (m *Model) eachGraph(visit func(modelPart) error) error {
	first := &m.Runs[0]
	head := slices.Concat(first.State, m.Travel)
	if first.Entry != nil {
		return fmt.Errorf("run %s is the first and cannot have an entry: the head computes its state", first.Name)
	}
	if err := visit(modelPart{name: "head", graph: &m.Head, reads: m.Inputs, outputs: head}); err != nil {
		return err
	}
	state := first.State
	for i := range m.Runs {
		r := &m.Runs[i]
		if r.Entry != nil {
			p := modelPart{name: r.Name + ".entry", graph: r.Entry, reads: slices.Concat(state, m.Travel), outputs: r.State}
			if err := visit(p); err != nil {
				return err
			}
		} else if i > 0 && !sameValues(state, r.State) {
			return fmt.Errorf("run %s has a different state than the previous run, but no entry to convert it", r.Name)
		}
		p, err := r.blockPart(m.Travel)
		if err != nil {
			return err
		}
		if err := visit(p); err != nil {
			return err
		}
		state = r.State
	}
	return visit(modelPart{name: "tail", graph: &m.Tail, reads: slices.Concat(state, m.Travel), outputs: []Value{m.Output}})
}

func sameValues(a, b []Value) bool {
	return slices.EqualFunc(a, b, func(x, y Value) bool { return x.Name == y.Name && sameDeclared(x, y) })
}

// sameDeclared compares kinds and the text of the shape expressions.
func sameDeclared(a, b Value) bool {
	return a.Kind == b.Kind && slices.EqualFunc(a.Shape, b.Shape, func(x, y Expr) bool { return x.String() == y.String() })
}

// validateChoices rejects a shape that depends on a Choice, directly or through a derived dimension. The
// outputs of a split are exempt because they are views. So are a constant's Positions, because its shape
// fixes their total.
func (m *Model) validateChoices() error {
	chosen := map[string]bool{}
	depends := func(es []Expr) (found string) {
		for _, e := range es {
			e.eachDim(func(n string) {
				if chosen[n] {
					found = n
				}
			})
		}
		return found
	}
	for _, d := range m.Dims {
		chosen[d.Name] = d.Choice || d.Derived != nil && depends([]Expr{*d.Derived}) != ""
	}
	check := func(what, name string, shape []Expr) error {
		if d := depends(shape); d != "" {
			return fmt.Errorf("the shape of %s %q depends on the choice %s", what, name, d)
		}
		return nil
	}
	for _, c := range m.Constants {
		if err := check("constant", c.Name, c.Shape); err != nil {
			return err
		}
	}
	for _, v := range slices.Concat(m.Inputs, m.Travel, []Value{m.Output}) {
		if err := check("value", v.Name, v.Shape); err != nil {
			return err
		}
	}
	return m.eachGraph(func(p modelPart) error {
		for i, v := range p.graph.Values {
			if err := check("value", v.Name, v.Shape); err != nil && !p.graph.isSplitOutput(ValueID(i)) {
				return fmt.Errorf("%s: %w", p.name, err)
			}
		}
		return nil
	})
}

// largestPoint is the index of the sample point with the largest dimensions. Only the outputs of a split
// may be empty there.
const largestPoint = 1

// samplePoints returns four assignments of the free dimensions: the smallest, the largest, and two that
// give the dimensions different values where their bounds allow.
func (m *Model) samplePoints() []Dims {
	points := []Dims{{}, {}, {}, {}}
	k := int64(0)
	for _, d := range m.Dims {
		if d.Derived != nil {
			continue
		}
		k++
		points[0][d.Name] = d.Min
		points[1][d.Name] = d.Max
		points[2][d.Name] = min(d.Max, d.Min+2*k+1)
		points[3][d.Name] = min(d.Max, d.Min+17*k)
	}
	return points
}

// validateAt checks every shape at one assignment of the free dimensions. If full is set, it also rejects
// empty values, except the outputs of a split.
func (m *Model) validateAt(free Dims, full bool) error {
	dims, err := m.Resolve(free)
	if err != nil {
		return err
	}
	for _, c := range m.Constants {
		if err := c.validateAt(dims); err != nil {
			return fmt.Errorf("constant %q at %v: %w", c.Name, free, err)
		}
	}
	for i := range m.Runs {
		if _, err := m.Runs[i].cachesAt(dims, tensor.F32); err != nil {
			return fmt.Errorf("at %v: %w", free, err)
		}
	}
	return m.eachGraph(func(p modelPart) error {
		shapes, err := p.graph.shapes(dims)
		if err == nil {
			err = p.graph.checkShapes(shapes)
		}
		for i, s := range shapes {
			if err == nil && full && slices.Contains(s, 0) && !p.graph.isSplitOutput(ValueID(i)) {
				err = fmt.Errorf("value %q is %v: empty", p.graph.Values[i].Name, s)
			}
		}
		if err != nil {
			return fmt.Errorf("%s at %v: %w", p.name, free, err)
		}
		return nil
	})
}
