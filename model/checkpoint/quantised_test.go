// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package checkpoint_test

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

func entry(name string, d tensor.DType, shape tensor.Shape, raw []byte) safetensors.Data {
	return safetensors.Data{Entry: safetensors.Entry{Name: name, DType: d, Shape: shape}, Bytes: raw}
}

func text(name, s string) safetensors.Data {
	return entry(name, tensor.U8, tensor.Shape{int64(len(s))}, []byte(s))
}

func floats(name string, shape tensor.Shape, v ...float32) safetensors.Data {
	raw := make([]byte, 4*len(v))
	tensor.PutF32(raw, v)
	return entry(name, tensor.F32, shape, raw)
}

func codes(name string, d tensor.DType, n, k int64) safetensors.Data {
	raw := make([]byte, n*k)
	r := rand.New(rand.NewPCG(1, 2))
	for i := range raw {
		raw[i] = byte(r.IntN(0x70)) // a number in every type
	}
	return entry(name, d, tensor.Shape{n, k}, raw)
}

func written(t *testing.T, metadata map[string]string, data ...safetensors.Data) (checkpoint.File, error) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "m.safetensors")
	if err := safetensors.WriteFile(path, data, metadata); err != nil {
		t.Fatal(err)
	}
	f, err := checkpoint.Open(path)
	if err == nil {
		t.Cleanup(func() { f.Close() })
	}
	return f, err
}

// valuesOf are a tensor's values as an engine has them.
func valuesOf(t *testing.T, f checkpoint.File, name string) []float32 {
	t.Helper()
	x, ok := f.Lookup(name)
	if !ok {
		t.Fatalf("%s is missing", name)
	}
	if x.Refused != nil {
		t.Fatalf("%s: %v", name, x.Refused)
	}
	raw := make([]byte, x.Size)
	if err := f.ReadAt(raw, x, 0); err != nil {
		t.Fatal(err)
	}
	n, _ := x.Shape.Elements()
	v := make([]float32, n)
	if err := tensor.ToF32(v, raw, x.DType); err != nil {
		t.Fatal(err)
	}
	if x.Scale != 0 {
		for i := range v {
			v[i] *= x.Scale
		}
	}
	return v
}

// What a layer is follows from what the file says of it: metadata before
// comfy_quant, with names that lack a prefix or have one, and the older marks.
func TestLayersAreAsTheFileSays(t *testing.T) {
	const int8Text = `{"format":"int8_tensorwise"}`
	metadata := func(layer, format string) map[string]string {
		return map[string]string{"_quantization_metadata": fmt.Sprintf(`{"format_version":"1.0","layers":{%q:{"format":%q}}}`, layer, format)}
	}
	scale := floats("a.weight_scale", tensor.Shape{2, 1}, 0.5, -2)
	for _, c := range []struct {
		name     string
		metadata map[string]string
		data     []safetensors.Data
		weight   string
		dtype    tensor.DType
		factors  []float32 // of the rows, to the codes
	}{
		{"comfy_quant", nil, []safetensors.Data{codes("a.weight", tensor.I8, 2, 64), scale, text("a.comfy_quant", int8Text)}, "a.weight", tensor.I8B64, []float32{0.5, -2}},
		{"params", nil, []safetensors.Data{codes("a.weight", tensor.I8, 2, 64), scale, text("a.comfy_quant", `{"format":"int8_tensorwise","convrot":false,"params":{"convrot":true}}`)}, "a.weight", tensor.I8B64, []float32{0.5, -2}},
		{"metadata replaces it", metadata("a", "int8_tensorwise"), []safetensors.Data{codes("a.weight", tensor.I8, 2, 64), scale, text("a.comfy_quant", `{"format":"mxfp8"}`)}, "a.weight", tensor.I8B64, []float32{0.5, -2}},
		{"metadata without the prefix", metadata("a", "int8_tensorwise"), []safetensors.Data{codes("net.a.weight", tensor.I8, 2, 64), floats("net.a.weight_scale", tensor.Shape{2}, 0.5, -2)}, "net.a.weight", tensor.I8B64, []float32{0.5, -2}},
		{"metadata with a prefix", metadata("model.diffusion_model.a", "int8_tensorwise"), []safetensors.Data{codes("a.weight", tensor.I8, 2, 64), scale}, "a.weight", tensor.I8B64, []float32{0.5, -2}},
		{"no blocks fit", nil, []safetensors.Data{codes("a.weight", tensor.I8, 2, 40), scale, text("a.comfy_quant", int8Text)}, "a.weight", tensor.F32, []float32{0.5, -2}},
		{"one bf16 scale", nil, []safetensors.Data{codes("a.weight", tensor.F8E4M3, 2, 40), entry("a.scale_weight", tensor.BF16, tensor.Shape{1}, []byte{0x80, 0x3e}), floats("a.scale_input", nil, 3), entry("scaled_fp8", tensor.F8E4M3, tensor.Shape{2}, []byte{0, 0})}, "a.weight", tensor.F8E4M3, []float32{0.25, 0.25}},
		{"fp8 by rows", nil, []safetensors.Data{codes("a.weight", tensor.F8E4M3, 2, 128), scale}, "a.weight", tensor.F8E4M3B64, []float32{0.5, -2}},
	} {
		f, err := written(t, c.metadata, c.data...)
		if err != nil {
			t.Errorf("%s: %v", c.name, err)
			continue
		}
		x, _ := f.Lookup(c.weight)
		if x.DType != c.dtype || len(f.Tensors()) != 1 {
			t.Errorf("%s: %v, with %d tensors, want %v alone", c.name, x.DType, len(f.Tensors()), c.dtype)
		}
		raw := c.data[0].Bytes
		k := len(raw) / 2
		for i, v := range valuesOf(t, f, c.weight) {
			code := float32(int8(raw[i]))
			if c.data[0].DType == tensor.F8E4M3 {
				code = tensor.F32FromF8(tensor.F8E4M3, raw[i])
			}
			if want := code * c.factors[i/k]; v != want {
				t.Fatalf("%s: element %d is %g, want %g", c.name, i, v, want)
			}
		}
	}
}

func TestRefusesWeightsByName(t *testing.T) {
	const l = `layer "a" `
	describe := func(s string) safetensors.Data { return text("a.comfy_quant", s) }
	whole, row := floats("a.weight_scale", nil, 1), floats("a.weight_scale", tensor.Shape{4, 1}, 1, 1, 1, 1)
	weight := func(d tensor.DType, n, k int64) safetensors.Data { return codes("a.weight", d, n, k) }
	grouped := func(bits int64) []safetensors.Data {
		return []safetensors.Data{
			weight(tensor.I8, 4, 8*bits), floats("a.weight_s_channel", nil, 1), codes("a.weight_s_rel", tensor.F8E4M3, 4, 4),
			describe(fmt.Sprintf(`{"format":"w%da8_int8","convrot_groupsize":64}`, bits)),
		}
	}
	for _, c := range []struct {
		sound   bool
		message string
		data    []safetensors.Data
	}{
		{true, l + `is quantised as "awq_w4a16"`, []safetensors.Data{weight(tensor.I8, 4, 64), describe(`{"format":"awq_w4a16"}`)}},
		{true, "num_experts", []safetensors.Data{weight(tensor.I8, 4, 64), row, describe(`{"format":"int8_tensorwise","num_experts":8}`)}},
		{true, "weight_correction", []safetensors.Data{weight(tensor.I8, 4, 64), row, floats("a.weight_correction", nil, 1), describe(`{"format":"int8_tensorwise"}`)}},
		{true, `scale "a.weight_scale" is F32 [2,2]`, []safetensors.Data{weight(tensor.F8E4M3, 4, 64), floats("a.weight_scale", tensor.Shape{2, 2}, 1, 1, 1, 1), describe(`{"format":"float8_e4m3fn"}`)}},
		{true, "groups of 100", []safetensors.Data{weight(tensor.I8, 4, 64), row, describe(`{"format":"int8_tensorwise","convrot":true,"convrot_groupsize":100}`)}},
		{true, "groups of 256, but only a power of 4 that divides its 64 columns", []safetensors.Data{weight(tensor.I8, 4, 64), row, describe(`{"format":"int8_tensorwise","convrot":true}`)}},
		{true, "groups of -4", []safetensors.Data{weight(tensor.I8, 4, 64), row, describe(`{"format":"int8_tensorwise","convrot":true,"convrot_groupsize":-4}`)}},
		{true, "no comfy_quant says how", []safetensors.Data{weight(tensor.I8, 4, 64), row}},
		{true, "NF4 of bitsandbytes", []safetensors.Data{weight(tensor.U8, 4, 64), text("a.weight.quant_state.bitsandbytes__nf4", "{}"), floats("a.weight.absmax", nil, 1)}},
		{true, "4 bits of bitsandbytes", []safetensors.Data{weight(tensor.U8, 4, 64), floats("a.weight.absmax", nil, 1)}},
		{true, `F8_E4M3 with the scale "a.weight_scale_inv"`, []safetensors.Data{weight(tensor.F8E4M3, 4, 64), floats("a.weight_scale_inv", nil, 2)}},
		{true, `F8_E4M3 with the scale "a.weight_quantizer._scale"`, []safetensors.Data{weight(tensor.F8E4M3, 4, 64), floats("a.input_scale", nil, 2), floats("a.weight_quantizer._scale", nil, 2)}},
		{true, `U8 with the scale "a.scale"`, []safetensors.Data{weight(tensor.U8, 4, 64), floats("a.scale", tensor.Shape{4, 1}, 1, 1, 1, 1)}},
		{false, `scale "a.weight_codebook" is NaN`, []safetensors.Data{weight(tensor.I8, 4, 64), floats("a.weight_s_channel", nil, 1), floats("a.weight_s_rel", tensor.Shape{4, 1}, 1, 1, 1, 1), floats("a.weight_codebook", tensor.Shape{16}, append(make([]float32, 15), float32(math.NaN()))...), describe(`{"format":"asym_w4a8_int8","convrot_groupsize":64,"group_size":128}`)}},
		{false, "no a.weight_codebook", grouped(3)},
		{false, "must be F32 [8] in a layer of 3 bits", append(grouped(3), floats("a.weight_codebook", tensor.Shape{16}, make([]float32, 16)...))},
		{false, "a layer of 5 bits, which has no codebook", append(grouped(5), floats("a.weight_codebook", tensor.Shape{32}, make([]float32, 32)...))},
		{false, "names no format", []safetensors.Data{weight(tensor.I8, 4, 64), row, describe(`{}`)}},
		{false, "no JSON object", []safetensors.Data{weight(tensor.I8, 4, 64), row, describe(`"int8"`)}},
		{false, "no JSON object", []safetensors.Data{weight(tensor.I8, 4, 64), row, describe("{\x00")}},
		{false, "up to 65536 bytes", []safetensors.Data{weight(tensor.I8, 4, 64), row, describe(strings.Repeat(" ", 70_000))}},
		{false, `convrot is "yes"`, []safetensors.Data{weight(tensor.I8, 4, 64), row, describe(`{"format":"int8_tensorwise","convrot":"yes"}`)}},
		{false, l + "is described as codes of 8 bits, and its weight is BF16", []safetensors.Data{entry("a.weight", tensor.BF16, tensor.Shape{4, 64}, make([]byte, 512)), row, describe(`{"format":"int8_tensorwise"}`)}},
		{false, l + "is described as float8_e4m3fn and stored as I8", []safetensors.Data{weight(tensor.I8, 4, 64), whole, describe(`{"format":"float8_e4m3fn"}`)}},
		{false, "no a.weight_scale", []safetensors.Data{weight(tensor.I8, 4, 64), describe(`{"format":"int8_tensorwise"}`)}},
		{false, "no a.weight_scale_2", []safetensors.Data{weight(tensor.U8, 4, 64), row, describe(`{"format":"nvfp4"}`)}},
		{false, "does not fit its weight", []safetensors.Data{weight(tensor.F8E4M3, 4, 64), codes("a.weight_scale", tensor.U8, 4, 2), describe(`{"format":"mxfp8"}`)}},
		{false, "one for 16 of 128 columns in each of 4 rows", []safetensors.Data{weight(tensor.I8, 4, 64), floats("a.weight_s_channel", nil, 1), floats("a.weight_s_rel", tensor.Shape{4}, 1, 1, 1, 1), describe(`{"format":"asym_w4a8_int8","convrot_groupsize":64}`)}},
		{false, "is NaN and not a valid number", []safetensors.Data{weight(tensor.F8E4M3, 4, 64), floats("a.weight_scale", nil, float32(math.NaN())), describe(`{"format":"float8_e4m3fn"}`)}},
		{false, "has two scales", []safetensors.Data{weight(tensor.F8E4M3, 4, 64), whole, floats("a.scale_weight", nil, 1)}},
	} {
		f, err := written(t, nil, c.data...)
		if err != nil {
			t.Errorf("%s: %v", c.message, err)
			continue
		}
		x, _ := f.Lookup("a.weight")
		var r *quantised.Refusal
		if !errors.As(x.Refused, &r) || r.Unsupported != c.sound || !strings.Contains(r.Message, c.message) {
			t.Errorf("got %v, want %q, sound %v", x.Refused, c.message, c.sound)
		}
	}
	if _, err := written(t, map[string]string{"_quantization_metadata": "{"}, codes("a.weight", tensor.I8, 4, 64)); err == nil || !strings.Contains(err.Error(), "is not JSON") {
		t.Errorf("metadata that is no JSON gave %v", err)
	}
}

// Each part of a checkpoint may describe its own layers.
func TestPartsDescribeTheirLayers(t *testing.T) {
	dir := t.TempDir()
	for i, layer := range []string{"a", "b"} {
		said := map[string]string{"_quantization_metadata": fmt.Sprintf(`{"layers":{%q:{"format":"int8_tensorwise"}}}`, layer)}
		data := []safetensors.Data{codes(layer+".weight", tensor.I8, 2, 64), floats(layer+".weight_scale", nil, 0.5)}
		if err := safetensors.WriteFile(filepath.Join(dir, fmt.Sprintf("m-0000%d-of-00002.safetensors", i+1)), data, said); err != nil {
			t.Fatal(err)
		}
	}
	f, err := checkpoint.Open(filepath.Join(dir, "m-00001-of-00002.safetensors"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	for _, name := range []string{"a.weight", "b.weight"} {
		if x, _ := f.Lookup(name); x.Refused != nil || x.DType != tensor.I8B64 {
			t.Errorf("%s: %v, %v", name, x.DType, x.Refused)
		}
	}
}

// Codes that lie under a name of another program are refused there.
func TestRefusesCodesUnderOtherNames(t *testing.T) {
	for name, program := range map[string]string{"a.weight._data": "Quanto", "a.weight._data._data": "Quanto", "a._weight_qdata": "torchao", "a.W_q": "HQQ", "a.qweight": "GPTQ"} {
		f, err := written(t, nil, codes(name, tensor.I8, 4, 64))
		if err != nil {
			t.Fatal(err)
		}
		if x, _ := f.Lookup(name); x.Refused == nil || !strings.Contains(x.Refused.Error(), program) {
			t.Errorf("%s: %v, want one that names %s", name, x.Refused, program)
		}
	}
}

// Scales that serve inputs or outputs change no weight, and neither does one of
// another layer.
func TestScalesOfOthersRefuseNothing(t *testing.T) {
	f, err := written(t, nil, codes("a.weight", tensor.F8E4M3, 2, 64), floats("a.input_quantizer._scale", nil, 3), floats("a.output_scale", nil, 3), floats("b.scale", nil, 3), floats("a.norm.inner.scale", nil, 3))
	if err != nil {
		t.Fatal(err)
	}
	if x, _ := f.Lookup("a.weight"); x.Refused != nil {
		t.Error(x.Refused)
	}
}

// Matrices that diffusers keeps apart can be read as one weight though each has
// its own dtype.
func TestPartsOfUnlikeDTypesHaveCopies(t *testing.T) {
	const q, k = "transformer_blocks.0.attn.to_q.weight", "transformer_blocks.0.attn.to_k.weight"
	f, err := written(t, nil, codes(q, tensor.F8E4M3, 2, 40), entry(k, tensor.BF16, tensor.Shape{2, 2}, []byte{0x80, 0x3f, 0, 0x40, 0x80, 0xbf, 0, 0}))
	if err != nil {
		t.Fatal(err)
	}
	if got := valuesOf(t, f, quantised.CopyName(tensor.F32, k)); !slices.Equal(got, []float32{1, 2, -1, 0}) {
		t.Errorf("the copy of %s is %v", k, got)
	}
	if !slices.Equal(valuesOf(t, f, quantised.CopyName(tensor.F32, q)), valuesOf(t, f, q)) {
		t.Errorf("the copy of %s has other values", q)
	}
}

// Scales of rows are looked at when the rows are read.
func TestDamagedScalesAreNamed(t *testing.T) {
	f, err := written(t, nil, codes("a.weight", tensor.I8, 2, 64), floats("a.weight_scale", tensor.Shape{2}, 1, float32(math.Inf(1))), text("a.comfy_quant", `{"format":"int8_tensorwise"}`))
	if err != nil {
		t.Fatal(err)
	}
	x, _ := f.Lookup("a.weight")
	if err := f.ReadAt(make([]byte, x.Size), x, 0); err == nil || !strings.Contains(err.Error(), `scale "a.weight_scale" is +Inf`) {
		t.Errorf("an infinite scale gave %v", err)
	}
	if err := f.ReadAt(make([]byte, 68), x, 0); err != nil {
		t.Errorf("the row before it: %v", err)
	}
}

// Any range of a made tensor, and of several together, is the same bytes.
func TestRangesOfMadeTensors(t *testing.T) {
	f, err := checkpoint.Open("../arch/testdata/golden/quantised/layers/model.safetensors")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	var all []checkpoint.Tensor
	for _, x := range f.Tensors() {
		all = append(all, x)
		if c, ok := f.Lookup(quantised.CopyName(tensor.F32, x.Name)); ok {
			all = append(all, c)
		}
	}
	if len(all) < 50 {
		t.Fatalf("%d tensors", len(all))
	}
	spans, size := checkpoint.Pack(all, 1)
	arena := make([]byte, size)
	if err := checkpoint.ReadArena(t.Context(), f, arena, spans, 3); err != nil {
		t.Fatal(err)
	}
	r := rand.New(rand.NewPCG(3, 4))
	for i, x := range all {
		want := arena[spans[i].At:][:spans[i].Size]
		for range 20 {
			from := r.Int64N(int64(x.Size))
			n := r.Int64N(int64(x.Size)-from) + 1
			got := make([]byte, n)
			if err := f.ReadAt(got, x, from); err != nil {
				t.Fatal(err)
			}
			if !bytes.Equal(got, want[from:from+n]) {
				t.Fatalf("%s: bytes %d to %d differ", x.Name, from, from+n)
			}
		}
		if f.ReadAt(make([]byte, 2), x, int64(x.Size)-1) == nil {
			t.Errorf("%s: a read behind its end was done", x.Name)
		}
	}
}

// Copies have the values of what they copy.
func TestCopiesHaveTheSameValues(t *testing.T) {
	f, err := checkpoint.Open("../arch/testdata/golden/quantised/flux-fp8-mixed/model.safetensors")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	copies := 0
	for _, x := range f.Tensors() {
		want := valuesOf(t, f, x.Name)
		for _, d := range []tensor.DType{tensor.F32, tensor.F8E4M3B64} {
			name := quantised.CopyName(d, x.Name)
			if _, ok := f.Lookup(name); !ok {
				continue
			}
			copies++
			if !slices.Equal(valuesOf(t, f, name), want) {
				t.Errorf("%s has other values", name)
			}
		}
	}
	if copies < len(f.Tensors())+10 {
		t.Errorf("%d copies of %d tensors", copies, len(f.Tensors()))
	}
}

// FuzzQuantised reads every tensor of a file with one layer: what is said of it,
// its dtype, width and scales are the fuzzer's.
func FuzzQuantised(f *testing.F) {
	for _, s := range []string{
		`{"format":"int8_tensorwise","convrot":true,"convrot_groupsize":64}`, `{"format":"float8_e4m3fn"}`, `{"format":"convrot_w4a4","convrot_groupsize":16}`,
		`{"format":"asym_w4a8_int8","group_size":32,"convrot_groupsize":64}`, `{"format":"w6a8_int8","params":{"group_size":4,"convrot_groupsize":4}}`,
		`{"format":"mxfp8"}`, `{"format":"nvfp4"}`, `{"format":"int8_tensorwise","convrot":true,"convrot_groupsize":1e3}`,
	} {
		f.Add(s, byte(tensor.I8), uint16(4), uint16(64), byte(tensor.F32), uint16(4), uint16(1), []byte{0, 0, 128, 63})
		f.Add(s, byte(tensor.U8), uint16(16), uint16(32), byte(tensor.F8E4M3), uint16(128), uint16(4), []byte{0x38})
	}
	f.Add(`{"format":"w5a8_int8","convrot_groupsize":64}`, byte(tensor.I8), uint16(4), uint16(40), byte(tensor.F32), uint16(4), uint16(4), []byte{0, 0, 128, 63})
	f.Fuzz(func(t *testing.T, said string, dtype byte, n, k uint16, scaleType byte, rows, columns uint16, fill []byte) {
		const most = 1 << 16 // bytes of a tensor
		repeated := func(name string, d tensor.DType, shape tensor.Shape) (safetensors.Data, bool) {
			size, err := shape.Bytes(d)
			if err != nil || d.Blocked() || size > most || len(fill) == 0 {
				return safetensors.Data{}, false
			}
			return entry(name, d, shape, bytes.Repeat(fill, int(size)/len(fill)+1)[:size]), true
		}
		weight, ok := repeated("a.weight", tensor.DType(dtype), tensor.Shape{int64(n), int64(k)})
		if !ok {
			return
		}
		data := []safetensors.Data{weight, text("a.comfy_quant", said)}
		for _, name := range []string{"weight_scale", "weight_s_rel", "weight_s_channel", "weight_scale_2"} {
			shape := tensor.Shape{int64(rows), int64(columns)}
			if name == "weight_s_channel" {
				shape = tensor.Shape{int64(n)}
			}
			if x, ok := repeated("a."+name, tensor.DType(scaleType), shape); ok {
				data = append(data, x)
			}
		}
		var file bytes.Buffer
		if err := safetensors.Encode(&file, data, nil); err != nil {
			return
		}
		s, err := safetensors.Parse(bytes.NewReader(file.Bytes()))
		if err != nil {
			t.Fatal(err)
		}
		c, err := checkpoint.ShowQuantised(checkpoint.Safetensors(s))
		if err != nil {
			return
		}
		for _, x := range c.Tensors() {
			if x.Size > 64*most {
				t.Fatalf("%s: %v of %d bytes", x.Name, x.Shape, x.Size)
			}
			if err := c.ReadAt(make([]byte, x.Size), x, 0); err != nil && !strings.Contains(err.Error(), "and not a valid number") {
				t.Fatalf("%s is shown and cannot be read: %v", x.Name, err)
			}
		}
	})
}
