// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/tensor"
)

// layout holds the shapes in which LoRAs address a model's weights. Files store
// convolution kernels and tables with other dimensions than the graph, in the
// same row-major order.
type layout struct {
	stored map[string]tensor.Shape // of every weight, as files store it
	shapes map[string]tensor.Shape // of every weight, as a vector or matrix
	// views are the entries of shapes where the file's shape, the graph's and the
	// matrix are not all equal.
	views map[string]tensor.Shape
	// parents are the modules that have submodules, without the final point.
	parents map[string]bool
}

// newLayout takes the graph's shapes, and the files' shapes where these differ.
func newLayout(inGraph, inFiles map[string]tensor.Shape) layout {
	l := layout{stored: map[string]tensor.Shape{}, shapes: map[string]tensor.Shape{}, views: map[string]tensor.Shape{}, parents: map[string]bool{"": true}}
	for name, own := range inGraph {
		stored, ok := inFiles[name]
		if !ok {
			stored = own
		}
		view := stored
		for len(view) > 2 && view[0] == 1 { // a table [1,n,k] has n rows
			view = view[1:]
		}
		view = matrix(Tensor{Shape: view}).Shape
		l.stored[name], l.shapes[name] = stored, view
		if !view.Equal(own) || !view.Equal(stored) {
			l.views[name] = view
		}
		for parent := moduleOf(moduleOf(name)); parent != ""; parent = moduleOf(parent) {
			l.parents[parent] = true
		}
	}
	return l
}

// moduleOf returns a dotted name without its last part.
func moduleOf(name string) string { return name[:max(0, strings.LastIndexByte(name, '.'))] }

// isUnpatchedByComfyUI reports whether ComfyUI accepts a patch of the weight and
// never applies it. It patches the parameters of leaf modules only
// (comfy/model_patcher.py, _load_list), so not WAN's modulation tables.
func (l *layout) isUnpatchedByComfyUI(weight string) bool { return l.parents[moduleOf(weight)] }

// rowWidth returns the number of elements in a row of a vector or matrix.
func rowWidth(s tensor.Shape) int64 {
	if len(s) > 1 {
		return s[1]
	}
	return 1
}

// stretch is consecutive elements of a checkpoint's tensor.
type stretch struct {
	tensor       checkpoint.Tensor
	first, count int64
}

// stretches returns the parts of the checkpoint that make up a weight, in order,
// and their total number of elements.
func (o *Overlay) stretches(name string) (all []stretch, total int64, err error) {
	for _, s := range o.source(name).Slices {
		t, ok := o.File.Lookup(s.Tensor)
		n, err := t.Shape.Elements()
		if !ok || err != nil || n == 0 || len(t.Shape) == 0 {
			return nil, 0, fmt.Errorf("%s: tensor %s is missing or empty", o.Path(), plaintext.Quote(s.Tensor))
		}
		row := n / t.Shape[0]
		part := stretch{t, s.First * row, s.Rows * row}
		if s.Rows == 0 {
			part.count = n - part.first
		}
		all, total = append(all, part), total+part.count
	}
	return all, total, nil
}

// read returns n elements of the stretch from element at on, with the tensor's
// scale applied. It reads whole rows of the last dimension, because quantised
// blocks lie along it.
func (s *stretch) read(f checkpoint.File, at, n int64) ([]float32, error) {
	at += s.first
	unit := s.tensor.Shape[len(s.tensor.Shape)-1]
	first, end := at/unit, (at+n+unit-1)/unit
	v, err := rowsOf(f, s.tensor, first, end-first, unit)
	if err != nil {
		return nil, err
	}
	v = v[at-first*unit:][:n]
	if scale := s.tensor.Scale; scale != 0 {
		for i := range v {
			v[i] *= scale
		}
	}
	return v, nil
}

// base reads n rows of the weight without LoRAs into v, whose rows have width
// elements. Columns that a LoRA added to the weight stay zero.
func (o *Overlay) base(v []float32, name string, at, n, width int64) error {
	all, total, err := o.stretches(name)
	if err != nil {
		return err
	}
	rows := o.model.shapes[name][0]
	have := total / rows
	if have*rows != total || have > width || at+n > rows {
		return fmt.Errorf("%s: weight %s has %d elements, which are not %d rows of up to %d", o.Path(), plaintext.Quote(name), total, rows, width)
	}
	begin := int64(0)
	for i := range all {
		from, to := max(begin, at*have), min(begin+all[i].count, (at+n)*have)
		if from < to {
			values, err := all[i].read(o.File, from-begin, to-from)
			if err != nil {
				return err
			}
			for k := from - at*have; len(values) > 0; {
				copied := copy(v[k/have*width:][k%have:have], values)
				values, k = values[copied:], k+int64(copied)
			}
		}
		begin += all[i].count
	}
	return nil
}
