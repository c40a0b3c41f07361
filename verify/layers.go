// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package verify

import (
	"errors"
	"fmt"
	"path/filepath"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// Names in io.safetensors of a case of single layers: their weights as float32,
// and inputs and outputs in float32.
const (
	layerWeight = "weight."
	layerOutput = "out.f32."
)

// layers compares a file of quantised Linear layers with their weights, as the
// host reads them and as the engine expands them, and with their outputs.
func (v *verifier) layers(c *goldenCase) error {
	path := filepath.Join(c.dir, filepath.FromSlash(c.Model))
	f, err := checkpoint.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	plain, err := safetensors.Open(path)
	if err != nil {
		return err
	}
	defer plain.Close() //nolint:errcheck // was only read
	s, err := v.session()
	if err != nil {
		return err
	}
	defer s.Close()
	for _, layer := range c.names(layerWeight) {
		l := caseLayer{verifier: v, goldenCase: c, file: f, session: s, name: layer}
		// Factors of a layer's inputs are a part of the weight as it is read, and
		// not of the one in the case.
		_, l.factors = plain.Lookup(layer + ".pre_quant_scale")
		for _, check := range []struct {
			output string
			do     func(*Record) error
		}{{layerWeight + layer, l.weight}, {layerOutput + layer, l.output}} {
			if l.factors && check.output == layerWeight+layer {
				continue
			}
			r := Record{Case: c.Name, Output: check.output}
			r.Tolerance, _ = c.tolerance(check.output)
			if err := check.do(&r); err != nil {
				r.Failure, r.Err = err.Error(), err
			}
			v.emit(r)
		}
	}
	return nil
}

// caseLayer is one layer of a case.
type caseLayer struct {
	*verifier
	*goldenCase
	file    checkpoint.File
	session engine.Session
	name    string
	factors bool
}

// read is the weight's tensor and bytes.
func (l caseLayer) read() (checkpoint.Tensor, []byte, error) {
	t, ok := l.file.Lookup(l.name + ".weight")
	switch {
	case !ok:
		return t, nil, errors.New("the model has no such layer")
	case t.Refused != nil:
		return t, nil, t.Refused
	}
	raw := make([]byte, t.Size)
	return t, raw, l.file.ReadAt(raw, t, 0)
}

// values expands a weight and takes the first columns of its rows: further ones
// are padding.
func (l caseLayer) values(t checkpoint.Tensor, raw []byte, columns int64) ([]float32, error) {
	n, err := t.Shape.Elements()
	if err != nil || len(t.Shape) != 2 || t.Shape[1] < columns {
		return nil, fmt.Errorf("shape %v, want %d columns", t.Shape, columns)
	}
	all := make([]float32, n)
	if err := tensor.ToF32(all, raw, t.DType); err != nil {
		return nil, err
	}
	if t.Scale != 0 {
		for i := range all {
			all[i] *= t.Scale
		}
	}
	return cut(all, t.Shape[1], columns), nil
}

func cut(rows []float32, width, columns int64) []float32 {
	if width == columns {
		return rows
	}
	var out []float32
	for ; len(rows) > 0; rows = rows[width:] {
		out = append(out, rows[:columns]...)
	}
	return out
}

func (l caseLayer) weight(r *Record) error {
	t, raw, err := l.read()
	if err != nil {
		return err
	}
	r.DType = t.DType.String()
	want, shape, err := l.io.Float32s(r.Output)
	if err != nil {
		return err
	}
	got, err := l.values(t, raw, shape[len(shape)-1])
	if err != nil {
		return err
	}
	r.Error, r.Digest = unequal(got, want), digest(bytesOf(got))
	own, err := l.expand(l.session, t, raw, tensor.F32)
	if err != nil {
		return err
	}
	if unequal(cut(own, t.Shape[1], shape[1]), want) != 0 {
		return errors.New("the engine dequantises it to different values")
	}
	return nil
}

// output computes x·Wᵀ + b in float64.
func (l caseLayer) output(r *Record) error {
	t, raw, err := l.read()
	if err != nil {
		return err
	}
	r.DType = t.DType.String()
	x, shape, err := l.io.Float32s("in." + l.name)
	if err != nil { // one input for all layers
		x, shape, err = l.io.Float32s("in.x")
	}
	if err != nil {
		return err
	}
	want, _, err := l.io.Float32s(r.Output)
	if err != nil {
		return err
	}
	k := shape[len(shape)-1]
	w, err := l.values(t, raw, k)
	if err != nil {
		return err
	}
	bias := make([]float32, t.Shape[0])
	if b, ok := l.file.Lookup(l.name + ".bias"); ok {
		raw := make([]byte, b.Size)
		if err := errors.Join(l.file.ReadAt(raw, b, 0), tensor.ToF32(bias, raw, b.DType)); err != nil {
			return err
		}
	}
	var got []float32
	for ; len(x) > 0; x = x[k:] {
		for n, b := range bias {
			sum := float64(b)
			for i, v := range x[:k] {
				sum += float64(v) * float64(w[int64(n)*k+int64(i)])
			}
			got = append(got, float32(sum))
		}
	}
	r.Error, r.Digest = relative(got, want), digest(bytesOf(got))
	return nil
}
