// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gputest

import (
	_ "embed"
	"math"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/enginetest"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

//go:embed testdata/int8_attention.py
var int8Attention string

func standInConfig() torch.Config {
	return torch.Config{Threads: 1, More: []torch.Module{{Name: "int8_attention", Text: int8Attention}}}
}

// The cases share one worker, whose PyTorch was built without flash attention, as for Windows.
func TestGeForceOnPyTorch(t *testing.T) {
	e := torchtest.NewPC(t, "linux rtx3090 rtx2080ti attention=cudnn,efficient").Engine(standInConfig())
	ampere, turing, host := openDevice(t, e, "cuda:0"), openDevice(t, e, "cuda:1"), openDevice(t, e, "cpu")
	t.Run("classes", func(t *testing.T) {
		checkClasses(t, ampere, "/f32/efficient", "/bf16/cudnn", "/f16/cudnn")
		checkClasses(t, turing, "/f32/efficient", "/bf16/efficient/via-f16", "/f16/efficient")
		if d := turing.Device(); len(d.EmulatedDTypes) != 1 || d.EmulatedDTypes[0] != "bf16" || !strings.HasPrefix(d.RecordedClassSuffix, "/strips") {
			t.Errorf("Turing emulates %q, and has the suffix %q", d.EmulatedDTypes, d.RecordedClassSuffix)
		}
	})
	t.Run("bf16 on Turing", func(t *testing.T) {
		checkClose(t, runDemo(t, turing, 64, tensor.BF16, "").output, runDemo(t, host, 64, tensor.BF16, "").output, tensor.F32, 3e-2)
		for name, seg := range map[string]*graph.Segment{
			"x": enginetest.Matrix(t, 300, 400, 256, tensor.BF16), "v": attentionSegment(t, 700, 700, 6, true),
		} {
			operands := enginetest.Draw(seg, false)
			for i := range operands[name] {
				operands[name][i] *= 1 << 30 // far beyond the range of f16
			}
			checkClose(t, enginetest.Execute(t, turing, seg, operands)[0], enginetest.Execute(t, host, seg, operands)[0], tensor.BF16, 1.2e-2)
		}
	})
	t.Run("f16", func(t *testing.T) {
		checkF16(t, ampere)
		checkClose(t, runDemo(t, ampere, 64, tensor.F16, "").output, runDemo(t, host, 64, tensor.F32, "").output, tensor.F32, 2e-2)
	})
	t.Run("temporaries", func(t *testing.T) {
		norm := segmentOf(t, &graph.Graph{
			Values: []graph.Value{value("x", 1, 4096, 512), value("y", 1, 4096, 512)}, Inputs: []graph.ValueID{0}, Outputs: []graph.ValueID{1},
			Nodes: []graph.Node{{Op: graph.OpRMSNorm, Attrs: graph.Attrs{Eps: 1e-6}, In: []graph.ValueID{0}, Out: []graph.ValueID{1}}},
		}, tensor.BF16)
		attention := attentionSegment(t, 4096, 4096, 16, false)
		attention.Kernels = "attention=int8"
		// Both have inputs of 4 MiB. The kernel pads heads of 32 to 64, then makes codes and a result.
		for seg, minimum := range map[*graph.Segment]tensor.Bytes{norm: 24 * tensor.MiB, attention: (24 + 12 + 8) * tensor.MiB} {
			p, err := ampere.Compile(t.Context(), seg)
			must(t, err)
			if p.Scratch() < minimum || p.Scratch() > minimum*5/4 {
				t.Errorf("%s takes %v, want a little more than %v", seg.Steps[0].Op, p.Scratch(), minimum)
			}
		}
	})
	t.Run("fused norms", func(t *testing.T) { checkFusedNorms(t, host) })
	t.Run("8-bit attention", func(t *testing.T) { checkInt8Attention(t, e, host) })
}

func TestRadeonOnPyTorch(t *testing.T) {
	e := torchtest.NewPC(t, "linux rx7800xt rx6800").Engine(standInConfig())
	fused, unfused := openDevice(t, e, "cuda:0"), openDevice(t, e, "cuda:1")
	checkClasses(t, fused, "/f32/efficient", "/bf16/flash", "/f16/flash")
	checkClasses(t, unfused, "/f32/math", "/bf16/math", "/f16/math")

	seg := attentionSegment(t, 500, 600, 3, true)
	operands := enginetest.Draw(seg, false)
	checkClose(t, enginetest.Execute(t, unfused, seg, operands)[0], enginetest.Execute(t, fused, seg, operands)[0], tensor.BF16, 1.2e-2)

	const tokens = 32760 // of WAN at 832x480, whose scores take 10 GB for each head
	p, err := unfused.Compile(t.Context(), attentionSegment(t, tokens, tokens, 40, false))
	if err != nil {
		t.Fatal(err)
	}
	if minimum := tensor.Bytes(32 * tokens * 9); p.Scratch() < minimum || p.Scratch() > 128*tensor.MiB {
		t.Errorf("attention in parts takes %v, want between %v and 128 MiB", p.Scratch(), minimum)
	}
}

// checkClasses compares the ends of the classes of a device's dtypes.
func checkClasses(t *testing.T, s engine.Session, want ...string) {
	t.Helper()
	d := s.Device()
	if len(d.DTypes) != len(want) {
		t.Fatalf("%s computes in %v, want %v", d.Model, d.DTypes, want)
	}
	for i, dtype := range d.DTypes {
		if !strings.HasSuffix(d.Class(dtype), want[i]) {
			t.Errorf("the class is %s, want the ending %s", d.Class(dtype), want[i])
		}
	}
}

func value(name string, shape ...int64) graph.Value {
	v := graph.Value{Name: name, Kind: graph.Compute}
	for _, n := range shape {
		v.Shape = append(v.Shape, graph.Int(n))
	}
	return v
}

func segmentOf(t *testing.T, g *graph.Graph, compute tensor.DType) *graph.Segment {
	t.Helper()
	seg, err := graph.SpecialiseGraph("test", g, nil, compute)
	if err != nil {
		t.Fatal(err)
	}
	return seg
}

func attentionSegment(t *testing.T, rows, keys, heads int64, masked bool) *graph.Segment {
	t.Helper()
	const size = 32
	g := &graph.Graph{Inputs: []graph.ValueID{1, 2, 3}, Outputs: []graph.ValueID{0}, Values: []graph.Value{
		value("out", 1, rows, heads, size), value("q", 1, rows, heads, size), value("k", 1, keys, heads, size), value("v", 1, keys, heads, size),
	}}
	if masked {
		g.Values, g.Inputs = append(g.Values, value("mask", 1, rows, keys)), append(g.Inputs, 4)
	}
	g.Nodes = []graph.Node{{Op: graph.OpAttention, Attrs: graph.Attrs{Scale: 0.2}, In: g.Inputs, Out: g.Outputs}}
	return segmentOf(t, g, tensor.BF16)
}

func decode(t *testing.T, raw []byte, dtype tensor.DType) []float32 {
	t.Helper()
	v := make([]float32, len(raw)/dtype.Size())
	if err := tensor.ToF32(v, raw, dtype); err != nil {
		t.Fatal(err)
	}
	return v
}

// checkClose compares two tensors, relative to the largest wanted value.
func checkClose(t *testing.T, got, want []byte, dtype tensor.DType, tolerance float64) {
	t.Helper()
	a, b := decode(t, got, dtype), decode(t, want, dtype)
	difference, largest := 0.0, 0.0
	for i := range a {
		difference, largest = max(difference, math.Abs(float64(a[i]-b[i]))), max(largest, math.Abs(float64(b[i])))
	}
	if !(difference/largest <= tolerance) {
		t.Errorf("the relative error is %.2g, want at most %.2g", difference/largest, tolerance)
	}
}

func openDevice(t *testing.T, e *torch.Engine, id engine.DeviceID) engine.Session {
	t.Helper()
	s, err := e.Open(t.Context(), id)
	must(t, err)
	t.Cleanup(func() { must(t, s.Close()) })
	return s
}
