// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package wantest writes checkpoints of small WAN models with random weights, in the formats that users download.
// Only tests import it.
package wantest

import (
	"encoding/binary"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/weights"
)

// deviation is the standard deviation of the weights.
const deviation = 0.04

// Write writes a model with the weights of a seed. The blocks' matrices have the given dtype, and all other weights are
// F32. The file is GGUF for Q8_0, and safetensors for F32 and F8E4M3.
func Write(t testing.TB, path string, model wan.Model, dtype tensor.DType, seed uint64) {
	t.Helper()
	shapes, fileShapes := model.Build(arch.Options{}).Weights(), model.Names().Shapes
	var all []safetensors.Data
	for i, name := range slices.Sorted(maps.Keys(shapes)) {
		shape := shapes[name]
		if inFile, ok := fileShapes[name]; ok {
			shape = inFile
		}
		n, err := shape.Elements()
		if err != nil {
			t.Fatal(err)
		}
		values := sampling.Randn(seed+uint64(i), int(n))
		for k := range values {
			values[k] *= deviation
		}
		w := safetensors.FromFloat32s(name, shape, values)
		switch {
		case len(shape) != 2 || !strings.HasPrefix(name, "blocks.") || !strings.HasSuffix(name, ".weight"):
		case dtype == tensor.F8E4M3:
			w.DType, w.Bytes = dtype, make([]byte, n)
			weights.Fill(w.Bytes, w.Entry, seed, 0)
		case dtype == tensor.Q8_0:
			w.DType, w.Bytes = dtype, quantiseQ8(values)
		}
		all = append(all, w)
	}
	var err error
	if heads := strconv.FormatInt(model.Heads, 10); dtype == tensor.Q8_0 {
		err = os.WriteFile(path, encodeGGUF(all, "general.architecture", "wan", "num_heads", heads), 0o600)
	} else {
		err = safetensors.WriteFile(path, all, map[string]string{"num_heads": heads})
	}
	if err != nil {
		t.Fatal(err)
	}
}

// quantiseQ8 returns blocks of 32 int8 codes, each after its float16 scale. All blocks have the same scale.
func quantiseQ8(values []float32) (out []byte) {
	const scale, scaleBits = 1. / 512, 0x1800
	for block := range slices.Chunk(values, 32) {
		out = binary.LittleEndian.AppendUint16(out, scaleBits)
		for _, v := range block {
			out = append(out, byte(int8(max(-127, min(v/scale, 127)))))
		}
	}
	return out
}

// encodeGGUF returns a GGUF file of version 3 with F32 and Q8_0 tensors. metadata alternates between keys and values.
func encodeGGUF(tensors []safetensors.Data, metadata ...string) []byte {
	const version, stringType, alignment = 3, 8, 32
	typeIDs := map[tensor.DType]uint32{tensor.F32: 0, tensor.Q8_0: 8}
	le := binary.LittleEndian
	appendString := func(to []byte, s string) []byte { return append(le.AppendUint64(to, uint64(len(s))), s...) }
	pad := func(b []byte) []byte { return append(b, make([]byte, -len(b)&(alignment-1))...) }

	header := le.AppendUint32([]byte("GGUF"), version)
	header = le.AppendUint64(le.AppendUint64(header, uint64(len(tensors))), uint64(len(metadata)/2))
	for entry := range slices.Chunk(metadata, 2) {
		header = appendString(le.AppendUint32(appendString(header, entry[0]), stringType), entry[1])
	}
	var data []byte
	for _, w := range tensors {
		header = le.AppendUint32(appendString(header, w.Name), uint32(len(w.Shape)))
		for _, n := range slices.Backward(w.Shape) {
			header = le.AppendUint64(header, uint64(n))
		}
		header = le.AppendUint64(le.AppendUint32(header, typeIDs[w.DType]), uint64(len(data)))
		data = pad(append(data, w.Bytes...))
	}
	return append(pad(header), data...)
}
