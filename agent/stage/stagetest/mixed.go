// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stagetest

import (
	"math"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// MixedFormats writes a copy of a checkpoint whose blocks have random matrices in ComfyUI's int8, fp8,
// mxfp8 and nvfp4 layouts, and returns its path. Some of them demand full precision. All input scales
// have the given value. The matrices must have a multiple of 64 columns.
func MixedFormats(t testing.TB, file string, inputScale float32) string {
	t.Helper()
	return quantiseBlocks(t, file, inputScale, func(layer int) int { return layer })
}

// ScaledFP8 is MixedFormats with all matrices of the blocks in fp8, of which none demands full precision.
func ScaledFP8(t testing.TB, file string) string {
	t.Helper()
	return quantiseBlocks(t, file, 0.02, func(layer int) int { return 5*layer + 3 })
}

// quantiseBlocks writes the copy. number maps the index of a matrix to its number in quantisedLayer.
func quantiseBlocks(t testing.TB, file string, inputScale float32, number func(int) int) string {
	t.Helper()
	f, err := checkpoint.Open(file)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close() //nolint:errcheck // It is only read.
	var all []safetensors.Data
	layers := 0
	for _, x := range f.Tensors() {
		if len(x.Shape) == 2 && strings.Contains(x.Name, "blocks.") {
			all = append(all, quantisedLayer(strings.TrimSuffix(x.Name, ".weight"), x.Shape, number(layers), inputScale)...)
			layers++
			continue
		}
		raw := make([]byte, x.Size)
		if err := f.ReadAt(raw, x, 0); err != nil {
			t.Fatal(err)
		}
		all = append(all, safetensors.Data{Entry: safetensors.Entry{Name: x.Name, DType: x.DType, Shape: x.Shape}, Bytes: raw})
	}
	path := filepath.Join(t.TempDir(), "mixed.safetensors")
	if err := safetensors.WriteFile(path, all, f.Metadata()); err != nil {
		t.Fatal(err)
	}
	return path
}

// quantisedLayer returns the tensors of a layer. Its number selects the format.
func quantisedLayer(name string, shape tensor.Shape, number int, inputScale float32) (out []safetensors.Data) {
	random := rand.New(rand.NewPCG(uint64(number), 0)) //nolint:gosec // They are test data.
	add := func(kind string, d tensor.DType, shape tensor.Shape, raw []byte) {
		out = append(out, safetensors.Data{Entry: safetensors.Entry{Name: name + "." + kind, DType: d, Shape: shape}, Bytes: raw})
	}
	matrix := func(kind string, d tensor.DType, rows, columns int64, mask, offset byte) {
		raw := make([]byte, rows*columns)
		for i := range raw {
			raw[i] = byte(random.Uint32())&mask + offset
		}
		add(kind, d, tensor.Shape{rows, columns}, raw)
	}
	scalar := func(kind string, v float32) {
		out = append(out, safetensors.FromFloat32s(name+"."+kind, tensor.Shape{1}, []float32{v}))
	}
	n, k := shape[0], shape[1]
	tileRows, unit := (n+127)/128*128, float32(0.5/math.Sqrt(float64(k)))
	var description string
	switch number % 5 {
	case 0:
		description = `{"format":"int8_tensorwise","convrot":true,"convrot_groupsize":64}`
		matrix("weight", tensor.I8, n, k, 0xff, 0)
		scalar("weight_scale", unit/74)
	case 1:
		description = `{"format":"mxfp8"}`
		matrix("weight", tensor.F8E4M3, n, k, 0x9f, 0x28)
		matrix("weight_scale", tensor.U8, tileRows, (k/32+3)/4*4, 1, 121)
	case 2:
		description = `{"format":"nvfp4"}`
		matrix("weight", tensor.U8, n, k/2, 0xff, 0)
		matrix("weight_scale", tensor.F8E4M3, tileRows, k/16, 0x0f, 0x30)
		scalar("weight_scale_2", unit/3)
		scalar("input_scale", inputScale)
	default:
		description = `{"format":"float8_e4m3fn"}`
		if number%5 == 4 {
			description = `{"format":"float8_e4m3fn","full_precision_matrix_mult":true}`
		}
		matrix("weight", tensor.F8E4M3, n, k, 0x9f, 0x28)
		scalar("weight_scale", unit/2)
		scalar("input_scale", inputScale)
	}
	add("comfy_quant", tensor.U8, tensor.Shape{int64(len(description))}, []byte(description))
	return out
}
