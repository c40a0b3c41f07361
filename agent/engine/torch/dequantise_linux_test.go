// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// withTriton is a session whose programs use all of Triton's kernels.
type withTriton struct{ engine.Session }

func (s withTriton) Compile(ctx context.Context, segment *graph.Segment) (engine.Program, error) {
	segment.Kernels = "dequantise=triton,state=triton"
	return s.Session.Compile(ctx, segment)
}

// onlyChecks lets the reference dequantise nothing but the samples that check a kernel.
const onlyChecks = `
import dequantise, stored, worker
def expand(out, raw, dtype, scale, real=stored.expand):
    assert not dequantise.has_kernel(dtype) or out.numel() == dequantise.CHECKED_ELEMENTS, "the kernel did not run"
    real(out, raw, dtype, scale)
stored.expand, main = expand, worker.main
`

func TestTritonDequantisesAsGo(t *testing.T) {
	t.Setenv("TRITON_INTERPRET", "1")
	s := withTriton{open(t, torchtest.Engine(t, torch.Config{Threads: 1, More: []torch.Module{{Name: "only", Text: onlyChecks}}}))}
	check := func(d, compute tensor.DType, shape tensor.Shape, scale float32) {
		w := engine.Weight{Name: "matrix", DType: d, Shape: shape, Scale: scale}
		raw := make([]byte, shape[0]*d.RowBytes(shape[1]))
		rand.NewChaCha8([32]byte{byte(d)}).Read(raw)
		t.Run(fmt.Sprint(d, compute, shape), func(t *testing.T) { compare(t, packed(t, s, w, raw, compute), expected(t, w, raw), compute) })
	}
	for _, d := range storedTypes() {
		check(d, tensor.F32, tensor.Shape{9, 256}, 0.7) // one whole tile and a part of another
	}
	check(tensor.Q4_K, tensor.BF16, tensor.Shape{9, 256}, 0)
	check(tensor.F8E4M3, tensor.BF16, tensor.Shape{37, 61}, 0.7)
}

func TestTritonCompilesForGeForce(t *testing.T) {
	args := []string{"-I", "-B", "testdata/compile_dequantise.py"}
	for _, capability := range []string{"86", "120"} {
		for _, variant := range []string{"i16,F8_E4M3,64,64", "fp16,Q4_K,256,144", "i16,I4S_H,256,148"} {
			args = append(args, capability+","+variant)
		}
	}
	t.Setenv("TRITON_CACHE_DIR", t.TempDir())
	out, err := exec.CommandContext(t.Context(), torchtest.Python(t), args...).CombinedOutput()
	if err != nil || strings.Count(string(out), "compiled=True inexact=[]") != 6 {
		t.Fatalf("%v\n%s", err, out)
	}
}
