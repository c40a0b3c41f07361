// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package taehv_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/internal/taehv"
	"github.com/distorch/distorch/model/tensor"
)

func headerOf(m *taehv.Model, dtype tensor.DType) map[string]arch.Tensor {
	header := map[string]arch.Tensor{"encoder.0.bias": {Shape: tensor.Shape{64}, DType: dtype}}
	for name, shape := range m.Build(arch.Options{}).Weights() {
		if len(shape) == 2 {
			shape = append(shape, 1, 1)
		}
		header[name] = arch.Tensor{Shape: shape, DType: dtype}
	}
	return header
}

func TestRecognise(t *testing.T) {
	for name, c := range map[string]struct {
		model       *taehv.Model
		dtype       tensor.DType
		space       string
		denormalise bool
	}{
		"taew2_1":             {taehv.ForChannels(16), tensor.F16, "", false},
		"taew2_2":             {taehv.ForChannels(48), tensor.F16, "", false},
		"lighttaew2_1":        {taehv.ForChannels(16), tensor.F32, "", true},
		"lighttaew2_2":        {taehv.ForChannels(48), tensor.F32, "", true},
		"taew2_1 in F32":      {taehv.ForChannels(16), tensor.F32, "model", false},
		"lighttaew2_1 in F16": {taehv.ForChannels(16), tensor.F16, "vae", true},
		"narrow":              {&taehv.Model{Channels: 16, Widths: []int64{8, 7, 6, 5}, Patch: 1}, tensor.F32, "", false},
	} {
		r, err := families.Recognise(headerOf(c.model, c.dtype), map[string]string{"latent_space": c.space})
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		values, _ := arch.HyperParameters(r.Params)
		got, err := families.Params(r.Arch, values)
		c.model.Denormalise = c.denormalise
		if diff := cmp.Diff(arch.Params(c.model), got); err != nil || diff != "" || len(r.Unknown) > 0 {
			t.Errorf("%s: %v, unknown tensors %v\n%s", name, err, r.Unknown, diff)
		}
	}
}

func TestRefusals(t *testing.T) {
	with := func(name string, shape ...int64) map[string]arch.Tensor {
		header := headerOf(taehv.ForChannels(16), tensor.F16)
		header[name] = arch.Tensor{Shape: shape, DType: tensor.F16}
		return header
	}
	for want, header := range map[string]map[string]arch.Tensor{
		"MiniMax H3":            with("decoder.1.weight", 256, 24, 3, 3),
		"HunyuanVideo 1.5":      with("decoder.1.weight", 256, 32, 3, 3),
		"LTX-2":                 with("decoder.1.weight", 256, 128, 3, 3),
		"decoder.8.weight":      with("decoder.8.weight", 128),
		"decoder.7.conv.weight": with("decoder.7.conv.weight", 512, 256, 1, 1),
		"decoder.3.skip.weight": with("decoder.3.skip.weight", 256, 256, 1, 1),
		"key latent_space":      headerOf(taehv.ForChannels(16), tensor.BF16),
	} {
		if _, err := families.Recognise(header, nil); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error that names %s", err, want)
		}
	}
	for _, values := range []map[string]string{
		nil,
		{"channels": "16", "widths": "[1,1,1]", "patch": "1"},
		{"channels": "4", "widths": "[1,1,1,1]", "patch": "1", "denormalise": "true"},
	} {
		if _, err := families.Params(taehv.Name, values); err == nil {
			t.Errorf("the hyper-parameters %v are accepted", values)
		}
	}
}

func TestCost(t *testing.T) {
	params := taehv.ForChannels(16)
	m := params.Build(arch.Options{})
	dims, err := m.Request(families.Workload(params, map[string]int64{"width": 832, "height": 480, "frames": 12}))
	if err != nil {
		t.Fatal(err)
	}
	p, err := graph.Specialise(m, dims, tensor.BF16)
	if err != nil {
		t.Fatal(err)
	}
	launches, _ := p.Stage(0, m.Blocks(), true, true)
	var flops int64
	for _, l := range launches {
		flops += l.Segment.Cost.LinearFLOPs
	}
	// Multiply-adds for one latent cell.
	const blocks, others, growth = 12 * (256*256 + 4*128*128 + 32*64*64), 16*256 + 4*256*128 + 32*128*64 + 256*64*(64+3), 256*256 + 4*128*256 + 32*64*128
	if want := int64(2 * 3 * 60 * 104 * (9*(blocks+others) + growth)); flops != want || !p.Output.Shape.Equal(tensor.Shape{12, 480, 832}) {
		t.Errorf("%d FLOPs for the output %v, want %d", flops, p.Output.Shape, want)
	}
}

func TestValidateChecksPixelOperations(t *testing.T) {
	shape := func(g *graph.Graph, name string) []graph.Expr {
		return g.Values[slices.IndexFunc(g.Values, func(v graph.Value) bool { return v.Name == name })].Shape
	}
	for i, c := range []struct {
		op     graph.Op
		damage func(tail *graph.Graph)
	}{
		{graph.OpConv3x3, func(g *graph.Graph) { g.Weights[1].Shape[3] = 1 }},
		{graph.OpConv3x3, func(g *graph.Graph) { g.Weights[3].Shape[0] = 2 }},
		{graph.OpConv3x3, func(g *graph.Graph) { shape(g, "colours")[2] = graph.D("w") }},
		{graph.OpPackRGB, func(g *graph.Graph) { shape(g, "out")[0] = graph.D("T") }},
	} {
		m := taehv.ForChannels(16).Build(arch.Options{})
		c.damage(&m.Tail)
		if err := graph.Validate(m); err == nil || !strings.Contains(err.Error(), string(c.op)) {
			t.Errorf("case %d: got %v, want an error of %s", i, err, c.op)
		}
	}
}
