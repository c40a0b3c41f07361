// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package checkpoint_test

import (
	"encoding/binary"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/distorch/distorch/model/tensor"
)

// writeLayer writes a GGUF file with the F32 tensors conv.weight and conv.bias.
func writeLayer(t *testing.T, weight, bias tensor.Shape) string {
	t.Helper()
	const aligned, room = 32, 1024 // bytes, for each tensor
	le := binary.LittleEndian
	b := le.AppendUint64(le.AppendUint64(le.AppendUint32([]byte("GGUF"), 3), 2), 0)
	for i, name := range []string{"conv.weight", "conv.bias"} {
		shape := []tensor.Shape{weight, bias}[i]
		b = le.AppendUint32(append(le.AppendUint64(b, uint64(len(name))), name...), uint32(len(shape)))
		for _, n := range slices.Backward(shape) {
			b = le.AppendUint64(b, uint64(n))
		}
		b = le.AppendUint64(le.AppendUint32(b, 0), uint64(i*room))
	}
	b = append(b, make([]byte, -len(b)&(aligned-1)+room+aligned)...)
	path := filepath.Join(t.TempDir(), "layer.gguf")
	if err := os.WriteFile(path, b, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestFoldedKernelsAreRestored(t *testing.T) {
	for name, c := range map[string]struct{ stored, want tensor.Shape }{
		"folded":                 {tensor.Shape{64, 1, 2, 2}, tensor.Shape{8, 8, 1, 2, 2}},
		"two-dimensional":        {tensor.Shape{8, 8, 2, 2}, tensor.Shape{8, 8, 2, 2}},
		"transposed convolution": {tensor.Shape{32, 8, 1, 1}, tensor.Shape{32, 8, 1, 1}},
		"five dimensions":        {tensor.Shape{8, 8, 1, 2, 2}, tensor.Shape{8, 8, 1, 2, 2}},
	} {
		if got, _ := open(t, writeLayer(t, c.stored, tensor.Shape{8})).Lookup("conv.weight"); !got.Shape.Equal(c.want) {
			t.Errorf("%s: %v, want %v", name, got.Shape, c.want)
		}
	}
}

// A kernel whose rows have 64 elements in all is not made of blocks of 64.
func TestFP8KernelBesideScaledWeights(t *testing.T) {
	kernel := codes("patch_embedding.weight", tensor.F8E4M3, 2, 64)
	alone, err := written(t, nil, kernel)
	if err != nil {
		t.Fatal(err)
	}
	kernel.Shape = tensor.Shape{2, 16, 1, 2, 2}
	f, err := written(t, nil, kernel, codes("encoder.q.weight", tensor.F8E4M3, 8, 8), floats("encoder.q.scale_weight", nil, 0.1))
	if err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(valuesOf(t, f, kernel.Name), valuesOf(t, alone, kernel.Name)) {
		t.Error("the kernel has other values than in a file without scales")
	}
}
