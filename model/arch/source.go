// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/quantised"
)

// Source describes how a weight of the graph is assembled from tensors of the file. The rows of the slices are
// concatenated, and must have one dtype and scale.
type Source struct {
	Slices []Slice
	// Product is that of the whole weight. A source for a part of the weight must keep it, so that
	// all parts use the same arithmetic.
	Product quantised.Product
}

// Slice is a range of rows of a tensor, under its name in the file. If Rows is 0, it has all rows from First on.
// Columns lists [from, to) ranges within each row, and is empty for whole rows.
type Slice struct {
	Tensor      string
	First, Rows int64
	Columns     [][2]int64
}

// Rename returns the file with the names and shapes of the graph's weights. title describes the file's naming
// scheme in errors. Tensors that no source uses keep their names. Every slice must have Rows set.
//
// It changes sources to the full names of the file's tensors. If the parts of one weight are stored differently,
// these are the names of converted copies.
func (f File) Rename(title string, sources map[string]Source) (File, error) {
	out, used := make(map[string]Tensor, len(f.Tensors)), map[string]bool{}
	for _, name := range SortedKeys(sources) {
		t, err := joined(title, sources[name], f.Tensors)
		if err != nil {
			return f, err
		}
		d, copied, err := alike(sources[name], f.Tensors)
		if err != nil {
			return f, err
		}
		t.DType = d
		out[name] = t
		for i, s := range sources[name].Slices {
			used[s.Tensor] = true
			from := f.Prefix + s.Tensor
			if copied {
				from = quantised.CopyName(d, from)
			}
			sources[name].Slices[i].Tensor = from
		}
	}
	for name, t := range f.Tensors {
		if !used[name] {
			out[name] = t
		}
	}
	f.Tensors = out
	return f, nil
}

// joined returns the concatenation of a source's slices. It checks that each tensor has exactly the rows that its
// slices cover.
func joined(title string, s Source, own map[string]Tensor) (Tensor, error) {
	var out Tensor
	for i, p := range s.Slices {
		t, ok := own[p.Tensor]
		if !ok {
			return out, Malformed("tensor-missing", "%s without %s", title, Quote(p.Tensor))
		}
		whole := p.First + p.Rows
		if p.First == 0 && i > 0 && s.Slices[i-1].Tensor == p.Tensor {
			whole = s.Slices[i-1].First + s.Slices[i-1].Rows
		}
		if len(t.Shape) == 0 || t.Shape[0] != whole {
			return out, Malformed("tensor-shape", "tensor %s is %v, must have %d rows", Quote(p.Tensor), t.Shape, whole)
		}
		if i == 0 {
			out = Tensor{Shape: slices.Clone(t.Shape)}
			out.Shape[0] = p.Rows
			continue
		}
		if !slices.Equal(t.Shape[1:], out.Shape[1:]) {
			return out, Malformed("tensor-shape", "tensor %s is %v, must be as wide as %s, %v", Quote(p.Tensor), t.Shape, Quote(s.Slices[0].Tensor), own[s.Slices[0].Tensor].Shape)
		}
		out.Shape[0] += p.Rows
	}
	return out, nil
}

// RestoreLeadingOne returns the file in which the named tensor has rank dimensions
// again, if its writer left out a first dimension of 1, as ggml's tools do.
func (f File) RestoreLeadingOne(name string, rank int) File {
	t, ok := f.Tensors[name]
	if !ok || len(t.Shape) != rank-1 {
		return f
	}
	t.Shape = slices.Insert(t.Shape.Clone(), 0, 1)
	f.Tensors = maps.Clone(f.Tensors)
	f.Tensors[name] = t
	return f
}

// RenameNorms gives the query and key norms their names in BFL's files, and returns their sources. ComfyUI has
// written them as .weight since February 2026, also in files that are converted to GGUF.
func (f File) RenameNorms() (File, map[string]Source) {
	return f.RenameEach(func(name string) string {
		layer, ok := strings.CutSuffix(name, "_norm.weight")
		if !ok || !strings.HasSuffix(layer, "norm.query") && !strings.HasSuffix(layer, "norm.key") {
			return name
		}
		return layer + "_norm.scale"
	})
}

// RenameEach renames every tensor with the function own, and returns the sources of those whose name changed.
func (f File) RenameEach(own func(name string) string) (File, map[string]Source) {
	var out map[string]Tensor
	var sources map[string]Source
	for name, t := range f.Tensors {
		to := own(name)
		if _, both := f.Tensors[to]; both {
			continue // the existing tensor belongs to the model, and this one counts as unknown
		}
		if out == nil {
			out, sources = maps.Clone(f.Tensors), map[string]Source{}
		}
		delete(out, name)
		out[to] = t
		sources[to] = Source{Slices: []Slice{{Tensor: f.Prefix + name}}}
	}
	if out != nil {
		f.Tensors = out
	}
	return f, sources
}
