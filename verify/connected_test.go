// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package verify

import (
	"bytes"
	"maps"
	"path/filepath"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/ltx2"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

func TestConnectedTextBypassesTheConnectors(t *testing.T) {
	e, err := native.New(native.Config{Threads: 1})
	check(t, err)
	engines := []engine.Engine{e}
	compareWithoutConnectors(t, Layout{Engines: engines, Stages: 2}, Layout{Engines: engines, Shares: []float64{3, 2}}, Layout{Engines: engines, Tensor: []float64{1, 1}})
}

func TestConnectedTextOnPyTorch(t *testing.T) {
	compareWithoutConnectors(t, Layout{Engines: []engine.Engine{torchtest.Engine(t, torch.Config{Threads: 1})}})
}

// writeWithRandomWeights returns a checkpoint for m with p's weights, and random ones where p has none.
func writeWithRandomWeights(t *testing.T, p *patchedModel, m *graph.Model) modelFile {
	t.Helper()
	var all []safetensors.Data
	for name, shape := range m.Weights() {
		n, err := shape.Elements()
		check(t, err)
		values, ok := p.values[name]
		if !ok {
			values = p.noise(n, 0.1)
		}
		all = append(all, safetensors.FromFloat32s(name, shape, values))
	}
	path := filepath.Join(t.TempDir(), "model.safetensors")
	check(t, safetensors.WriteFile(path, all, nil))
	f, err := checkpoint.Open(path)
	check(t, err)
	t.Cleanup(func() { check(t, f.Close()) })
	return modelFile{Checkpoint: stage.Checkpoint{File: f}}
}

// compareWithoutConnectors checks that LTX-2 with connected text gives the output of the same
// model without connectors, under each layout.
func compareWithoutConnectors(t *testing.T, layouts ...Layout) {
	t.Helper()
	const rows = 9
	p := newPatchedModel(t, "ltx2/v23_i2v")
	bare, _ := p.model.params.(ltx2.Model)
	params := bare
	params.Video, params.Audio = ltx2.Connector{Width: bare.Hidden, Heads: bare.Heads, Layers: 1}, ltx2.Connector{Width: bare.AudioHidden, Heads: bare.AudioHeads, Layers: 1}
	file := writeWithRandomWeights(t, p, params.Build(arch.Options{}))
	text := p.noise(p.at["B"]*rows*params.Traits().ConnectedWidth, 1)
	forward := func(l Layout, m ltx2.Model, input string, tokens graph.Dims) []byte {
		in, at := maps.Clone(p.in), maps.Clone(p.at)
		delete(in, "context")
		in[input] = text
		maps.Copy(at, tokens)
		v := &verifier{ctx: t.Context(), layout: l}
		out, err := v.once(graph.Specialise, file, m.Build(arch.Options{}), at, in, tensor.F32, nil)
		check(t, err)
		return out
	}
	want := forward(layouts[0], bare, "context", graph.Dims{"L": rows})
	for i, l := range layouts {
		if !bytes.Equal(forward(l, params, arch.ConnectedText, graph.Dims{"L": 0, "P": rows}), want) {
			t.Errorf("layout %d: the output differs from that of the model without connectors", i)
		}
	}
}
