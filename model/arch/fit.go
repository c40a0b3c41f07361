// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/model/tensor"
)

// Limits on hyper-parameters. Real models stay far below them.
const (
	MaxBlocks = 1024
	MaxWidth  = 1 << 17
)

// Fit checks the names, shapes and dtypes of a file's tensors against the weights of the model p.
func (f File) Fit(family Family, p Params) (*Recognised, error) {
	r := &Recognised{Params: p}
	want := p.Build(Options{}).Weights()
	names := SortedKeys(want)
	var missing []string
	for _, name := range names {
		if _, ok := f.Tensors[name]; !ok {
			missing = append(missing, name)
		}
	}
	for name := range f.Tensors {
		if _, ok := want[name]; !ok {
			r.Unknown = append(r.Unknown, name)
		}
	}
	slices.Sort(r.Unknown)
	if len(missing) > 0 {
		return nil, f.lacks(family, missing, r.Unknown)
	}
	r.Stored = make(map[string]tensor.DType, len(want))
	for _, name := range names {
		t := f.Tensors[name]
		if !t.Shape.ReadAs(want[name]) {
			return nil, Malformed("tensor-shape", "tensor %s is %v%s, must be %v", name, t.Shape, bySaying(t), want[name])
		}
		if err := readable(name, t); err != nil {
			return nil, err
		}
		r.Stored[name] = t.DType
	}
	return r, nil
}

// FitNamed infers a model's hyper-parameters from a file's shapes, and checks every tensor. own and diffusers are
// the tensor names that the function model reads in each naming scheme.
//
// If theirs is set, the file has diffusers' names. It is then read under those names first, which gives the source
// of each weight. Otherwise sources describes any earlier renaming.
func FitNamed[P Params, N any](family Family, file File, sources map[string]Source, theirs bool, own, diffusers N, model func(File, N) (P, error)) (*Recognised, P, error) {
	if theirs {
		p, err := model(file, diffusers)
		if err != nil {
			return nil, p, err
		}
		sources = p.Names().Diffusers
		if file, err = file.Rename(family.Title()+" (diffusers names)", sources); err != nil {
			return nil, p, err
		}
	}
	p, err := model(file, own)
	if err != nil {
		return nil, p, err
	}
	r, err := file.Fit(family, p)
	if err != nil {
		return nil, p, err
	}
	r.Sources = sources
	return r, p, nil
}

// lacks returns the error for missing tensors. It distinguishes a damaged file of the family from a file with
// other tensor names.
func (f File) lacks(family Family, missing, unknown []string) error {
	names := SortedKeys(f.Tensors)
	if len(unknown) == 0 || len(lacking(family, kinds(names))) == 0 {
		return Malformed("tensor-missing", "%s without %s", family.Title(), list(missing))
	}
	return Unsupported("family", "unknown architecture; %s", nearest(names, []Family{family}))
}

// Extents returns a function that reads the shapes from which hyper-parameters are inferred. It stores the first
// failure in err, and from then on returns extents of 0.
func (f File) Extents(family Family, err *error) func(name string, rank int) tensor.Shape {
	return func(name string, rank int) tensor.Shape {
		if *err == nil {
			*err = f.extents(family, name, rank)
		}
		if *err != nil {
			return make(tensor.Shape, rank)
		}
		return f.Tensors[name].Shape
	}
}

func (f File) extents(family Family, name string, rank int) error {
	t, ok := f.Tensors[name]
	if !ok {
		return f.lacks(family, []string{name}, difference(kinds(SortedKeys(f.Tensors)), kindsOf(family)))
	}
	if len(t.Shape) != rank {
		return Malformed("tensor-shape", "tensor %s is %v, must have %d dimensions", name, t.Shape, rank)
	}
	for _, n := range t.Shape {
		if n < 1 || n > MaxWidth {
			return Malformed("tensor-shape", "tensor %s is %v: not a width of %s", name, t.Shape, family.Title())
		}
	}
	return nil
}

// Blocks returns the number of blocks whose names start with prefix. Their numbers must have no gap.
func (f File) Blocks(family Family, prefix string) (int64, error) {
	seen := map[int64]bool{}
	for name := range f.Tensors {
		rest, ok := strings.CutPrefix(name, prefix)
		if !ok {
			continue
		}
		digits, _, _ := strings.Cut(rest, ".")
		n, err := strconv.ParseInt(digits, 10, 64)
		if err != nil || n < 0 || strconv.FormatInt(n, 10) != digits {
			continue // reported as an unknown tensor
		}
		seen[n] = true
	}
	n := int64(len(seen))
	if n == 0 {
		return 0, Malformed("block-gap", "%s without any %s*", family.Title(), prefix)
	}
	if n > MaxBlocks {
		return 0, Malformed("size", "%d %s*, more than %d", n, prefix, MaxBlocks)
	}
	for i := range n {
		if !seen[i] {
			highest := int64(0)
			for k := range seen {
				highest = max(highest, k)
			}
			return 0, Malformed("block-gap", "%s%d is missing, but there is %s%d", prefix, i, prefix, highest)
		}
	}
	return n, nil
}

// Axes returns how an attention head of the given size is divided among the axes of the rotary embedding. It reads
// the metadata key axes_dim. Without that key it returns usual, whose sum must then equal head.
func (f File) Axes(head int64, usual ...int64) ([]int64, error) {
	sum := int64(0)
	for _, a := range usual {
		sum += a
	}
	text, ok := f.Metadata["axes_dim"]
	if !ok {
		if head == sum {
			return usual, nil
		}
		return nil, Malformed("axes-unknown", "head size %d does not tell its rotation axes (%d means %s): add the metadata key axes_dim with %s even numbers that add up to %d", head, sum, numbers(usual), counted(len(usual)), head)
	}
	parts := strings.Split(text, ",")
	wrong := Malformed("axes-text", "metadata axes_dim %s must be %s numbers", Quote(text), counted(len(usual)))
	if len(parts) != len(usual) {
		return nil, wrong
	}
	axes, sum := make([]int64, len(parts)), int64(0)
	odd := false
	for i, p := range parts {
		n, err := strconv.ParseInt(strings.TrimSpace(p), 10, 32)
		if err != nil || n < 1 {
			return nil, wrong
		}
		axes[i], odd = n, odd || n%2 != 0
		sum += n
	}
	if odd {
		return nil, Malformed("axes-odd", "metadata axes_dim %s: every axis must be even", Quote(text))
	}
	if sum != head {
		return nil, Malformed("axes-sum", "metadata axes_dim %s adds up to %d, must be the head size %d", Quote(text), sum, head)
	}
	return axes, nil
}

func numbers(ns []int64) string {
	texts := make([]string, len(ns))
	for i, n := range ns {
		texts[i] = strconv.FormatInt(n, 10)
	}
	return strings.Join(texts, ",")
}

func counted(n int) string {
	if n == 4 {
		return "four"
	}
	return "three"
}
