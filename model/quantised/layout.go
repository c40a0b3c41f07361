// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quantised

import (
	"fmt"
	"math"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/tensor"
)

// Reader fills dst with the bytes of the named tensor, starting at offset.
type Reader func(dst []byte, name string, offset int64) error

// Layout describes how a file's tensors are presented to its readers.
type Layout struct {
	Weights map[string]*Weight // by the name of the tensor that holds the codes
	Hidden  map[string]bool    // auxiliary tensors, such as scales
}

// Weight is a tensor as it is presented to readers.
type Weight struct {
	Tensor
	Form
	made *joint // computes its bytes; nil if they are the file's own
}

// IsComputed reports whether the weight's bytes are computed instead of read directly from the file.
func (w *Weight) IsComputed() bool { return w.made != nil }

// The suffixes of the auxiliary tensors of LAYER.weight.
const (
	comfyQuant    = "comfy_quant"
	weightScale   = "weight_scale"
	scaleWeight   = "scale_weight" // in older files
	tensorScale   = "weight_scale_2"
	inputFactors  = "pre_quant_scale"
	relativeScale = "weight_s_rel"
	channelScale  = "weight_s_channel"
	codebook      = "weight_codebook"
	correction    = "weight_correction"
	scaledMarker  = "scaled_fp8" // in older files, once for all layers
)

// serving reports whether a suffix names an auxiliary tensor of a layer, including those that only low-precision
// kernels use.
func serving(kind string) bool {
	switch kind {
	case comfyQuant, weightScale, scaleWeight, tensorScale, inputFactors, relativeScale, channelScale, codebook, correction,
		"weight_zeros", inputScale, scaleInput:
		return true
	}
	return false
}

type reader struct {
	tensors map[string]Tensor
	read    Reader
	out     *Layout
}

// layer is a weight with its auxiliary tensors.
type layer struct {
	name   string
	weight Tensor
	beside map[string]Tensor // by kind
}

// Read finds the quantised weights of a file, and reads the small tensors that describe them. It returns nil if
// nothing is quantised and no copies are needed.
func Read(tensors []Tensor, metadata map[string]string, read Reader) (*Layout, error) {
	r := &reader{map[string]Tensor{}, read, &Layout{map[string]*Weight{}, map[string]bool{}}}
	for _, t := range tensors {
		r.tensors[t.Name] = t
	}
	layers := r.layers(tensors)
	r.foreign()
	described, err := r.described(metadata)
	if err != nil {
		return nil, err
	}
	for name := range described {
		if layers[name] == nil {
			layers[name] = &layer{name: name, weight: r.tensors[name+".weight"]}
		}
	}
	for name, l := range layers {
		d, known := described[name]
		if !known {
			if d, err = r.description(l); err != nil {
				return nil, err
			}
		}
		w, err := r.weight(l, d)
		if err != nil {
			return nil, err
		}
		if w != nil {
			r.out.Weights[l.weight.Name] = w
		}
	}
	r.unscaled(tensors)
	if len(r.out.Weights)+len(r.out.Hidden) == 0 && !partsDiffer(tensors) {
		return nil, nil
	}
	return r.out, nil
}

// layers returns the weights that have auxiliary tensors, and hides those tensors.
func (r *reader) layers(tensors []Tensor) map[string]*layer {
	out := map[string]*layer{}
	for _, t := range tensors {
		dot := strings.LastIndexByte(t.Name, '.')
		name, kind := t.Name[:max(dot, 0)], t.Name[dot+1:]
		if kind == scaledMarker {
			r.out.Hidden[t.Name] = true
		}
		if !serving(kind) {
			continue
		}
		w, ok := r.tensors[name+".weight"]
		if !ok {
			continue // the architecture's check reports the missing weight
		}
		r.out.Hidden[t.Name] = true
		if out[name] == nil {
			out[name] = &layer{name, w, map[string]Tensor{}}
		}
		out[name].beside[kind] = t
	}
	return out
}

// description reads a layer's comfy_quant. Without that tensor, the result has no fields.
func (r *reader) description(l *layer) (d description, err error) {
	t, ok := l.beside[comfyQuant]
	if !ok {
		return d, nil
	}
	d.from = plaintext.Quote(t.Name)
	n, err := t.Shape.Bytes(t.DType)
	switch {
	case err != nil:
		return d, err
	case t.DType != tensor.U8 && t.DType != tensor.I8 || n > maxDescription:
		d.fault = broken("%s is %v %v: must be JSON text of up to %d bytes", d.from, t.DType, t.Shape, maxDescription)
		return d, nil
	}
	text := make([]byte, n)
	if err := r.read(text, t.Name, 0); err != nil {
		return d, err
	}
	return describe(text, d.from), nil
}

// weight returns a layer's weight as it is presented. An unreadable quantisation is reported in its field Refused.
func (r *reader) weight(l *layer, d description) (*Weight, error) {
	w := &Weight{Tensor: l.weight}
	refused, err := r.decide(w, l, d)
	if refused != nil {
		return &Weight{Tensor: l.weight, Form: Form{Refused: refused}}, nil
	}
	if err != nil {
		return nil, err
	}
	return w, r.readProduct(w, l, d)
}

func (r *reader) decide(w *Weight, l *layer, d description) (*Refusal, error) {
	var format string
	var experts int64
	for name, v := range map[string]any{"format": &format, "num_experts": &experts} {
		if refused := d.read(name, v); refused != nil {
			return refused, nil
		}
	}
	_, corrected := l.beside[correction]
	_, corrects := d.fields[correction]
	switch {
	case d.fault != nil:
		return d.fault, nil
	case d.from != "" && format == "":
		return broken("%s names no format; download the file again", d.from), nil
	case experts > 0 || corrected || corrects:
		return foreign("layer %s is quantised as %s with num_experts or weight_correction, which this build does not read", plaintext.Quote(l.name), plaintext.Quote(format)), nil
	}
	switch format {
	case "", "float8_e4m3fn", "float8_e5m2":
		return r.scaled(w, l, format)
	case "int8_tensorwise":
		return r.int8(w, l, d, packing{bits: 8})
	case "convrot_w4a4":
		return r.int8(w, l, d, packing{bits: 4, rotated: true})
	case "w3a8_int8":
		return r.int8(w, l, d, packing{bits: 3, rotated: true, relative: true})
	case "asym_w4a8_int8":
		return r.int8(w, l, d, packing{bits: 4, rotated: true, relative: true})
	case "w5a8_int8":
		return r.int8(w, l, d, packing{bits: 5, rotated: true, relative: true})
	case "w6a8_int8":
		return r.int8(w, l, d, packing{bits: 6, rotated: true, relative: true})
	case "mxfp8":
		return r.mxfp8(w, l)
	case "nvfp4":
		return r.nvfp4(w, l)
	}
	return foreign("layer %s is quantised as %s, which this build does not read", plaintext.Quote(l.name), plaintext.Quote(format)), nil
}

// scaled handles a weight whose elements are multiplied by one scale, or by one scale per row.
func (r *reader) scaled(w *Weight, l *layer, format string) (*Refusal, error) {
	s, newer := l.beside[weightScale]
	older, twice := l.beside[scaleWeight]
	switch {
	case newer && twice:
		return broken("tensor %s has two scales, %s and %s", plaintext.Quote(w.Name), plaintext.Quote(older.Name), plaintext.Quote(s.Name)), nil
	case twice:
		s = older
	case !newer && format != "":
		return missing(l, weightScale), nil
	case !newer:
		return nil, nil // it has only input scales
	}
	switch w.DType {
	case tensor.F8E4M3, tensor.F8E5M2, tensor.BF16, tensor.F16, tensor.F32:
	default:
		if format != "" {
			return broken("layer %s is described as %s and stored as %v; download the file again", plaintext.Quote(l.name), format, w.DType), nil
		}
		return foreign("tensor %s is stored as %v with the scale %s, and no comfy_quant says how", plaintext.Quote(w.Name), w.DType, plaintext.Quote(s.Name)), nil
	}
	if n, err := s.Shape.Elements(); err != nil || n != 1 {
		return r.scaledRows(w, s), nil
	}
	v, refused, err := r.one(s)
	w.Scale = v
	return refused, err
}

// scaledRows handles fp8 with one scale per row, which is copied into each block of the row.
func (r *reader) scaledRows(w *Weight, s Tensor) *Refusal {
	if !perRow(s, w.Shape) || w.DType != tensor.F8E4M3 || w.Shape[1]%f8Block != 0 {
		return foreign("scale %s is %v %v, for a weight of %v %v: only one scale per tensor, or per row of F8_E4M3, is supported", plaintext.Quote(s.Name), s.DType, s.Shape, w.DType, w.Shape)
	}
	w.DType = tensor.F8E4M3B64
	w.made = (&byRow{to: w.DType, k: w.Shape[1], scales: s}).joint(input{w.Name, 1, w.Shape[1]})
	return nil
}

// perRow reports whether a tensor holds one float for each row of a matrix.
func perRow(s Tensor, of tensor.Shape) bool {
	return len(of) == 2 && float(s.DType) &&
		(len(s.Shape) == 1 || len(s.Shape) == 2 && s.Shape[1] == 1) && s.Shape[0] == of[0]
}

// float reports whether a scale of this dtype converts exactly to float32.
func float(d tensor.DType) bool { return d == tensor.F32 || d == tensor.BF16 || d == tensor.F16 }

// one reads a scale for a whole tensor.
func (r *reader) one(s Tensor) (float32, *Refusal, error) {
	if n, err := s.Shape.Elements(); err != nil || n != 1 || !float(s.DType) {
		return 0, foreign("scale %s is %v %v, but must be a single number", plaintext.Quote(s.Name), s.DType, s.Shape), nil
	}
	raw, v := make([]byte, s.DType.Size()), make([]float32, 1)
	if err := r.read(raw, s.Name, 0); err != nil {
		return 0, nil, err
	}
	if err := tensor.ToF32(v, raw, s.DType); err != nil {
		return 0, nil, err
	}
	if !finite(v[0]) {
		return 0, broken("%v", notFinite(s.Name, v[0])), nil
	}
	return v[0], nil, nil
}

func finite(x float32) bool { return !math.IsNaN(float64(x)) && !math.IsInf(float64(x), 0) }

func notFinite(name string, x float32) error {
	return fmt.Errorf("scale %s is %g and not a valid number: the file is damaged, download it again", plaintext.Quote(name), x)
}

func missing(l *layer, kind string) *Refusal {
	return broken("layer %s is quantised and has no %s.%s: the file is incomplete, download it again", plaintext.Quote(l.name), l.name, kind)
}

// rowsOf returns the real number of rows of a weight that may be padded to a multiple of to. The length of its
// bias gives that number.
func (r *reader) rowsOf(l *layer, to int64) int64 {
	stored := l.weight.Shape[0]
	if b, ok := r.tensors[l.name+".bias"]; ok && len(b.Shape) == 1 && b.Shape[0] > stored-to && b.Shape[0] <= stored {
		return b.Shape[0]
	}
	return stored
}
