// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package codedstate_test

import (
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/codedstate"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/tensor"
)

func rewrite(t *testing.T, m *graph.Model) *graph.Model {
	t.Helper()
	coded, err := codedstate.Rewrite(m, 3)
	if err != nil {
		t.Fatal(err)
	}
	return coded
}

func smallFlux() *graph.Model { return flux.Family{}.Smallest().Build(arch.Options{}) }

func nodesOf(g *graph.Graph, op graph.Op) (out []*graph.Node) {
	for i := range g.Nodes {
		if g.Nodes[i].Op == op {
			out = append(out, &g.Nodes[i])
		}
	}
	return out
}

// request returns the dimensions of a square image or a short video.
func request(t *testing.T, p arch.Published, m *graph.Model, side int64) graph.Dims {
	t.Helper()
	words := map[string]int64{"width": side, "height": side}
	if _, ok := p.Workload["frames"]; ok {
		words["frames"] = 9
	}
	dims, err := m.Request(families.Workload(p.Params, words))
	if err != nil {
		t.Fatal(err)
	}
	return dims
}

// A coded model has the weights and FLOPs of the original, and its text has two more bits.
func TestPublishedModels(t *testing.T) {
	lastBlockBits := map[string]string{
		"wan": "[3]", "flux": "[5 3]", "flux2": "[5 3]", "qwen_image": "[5 3]", "z_image": "[3 5]",
		"krea2": "[5 3]", "hunyuan_video": "[3 5]", "ltx2": "[3 3 3 3]",
	}
	for _, p := range families.Published() {
		t.Run(p.Name, func(t *testing.T) {
			m := p.Params.Build(arch.Options{})
			if m.HasCaches() {
				if _, err := codedstate.Rewrite(m, 3); !errors.Is(err, codedstate.ErrUnsupported) {
					t.Errorf("got %v, want a refusal of the caches", err)
				}
				return
			}
			coded := rewrite(t, m)
			if !reflect.DeepEqual(m, p.Params.Build(arch.Options{})) {
				t.Error("the original was modified")
			}
			if coded.MinOpSet() != graph.StateOpSet || m.OpSet >= graph.StateOpSet || m.StateBits() != 0 {
				t.Errorf("op set %d when coded, %d otherwise", coded.MinOpSet(), m.OpSet)
			}
			if !maps.EqualFunc(coded.Weights(), m.Weights(), tensor.Shape.Equal) {
				t.Error("the weights differ")
			}
			var bits []int
			for _, n := range nodesOf(&coded.Runs[len(m.Runs)-1].Block, graph.OpStateEncode) {
				bits = append(bits, n.Attrs.Bits)
			}
			if want, ok := lastBlockBits[m.Arch]; ok && fmt.Sprint(bits) != want {
				t.Errorf("the last block codes in %v bits, want %s", bits, want)
			}
			before, errBefore := graph.Specialise(m, request(t, p, m, 1024), tensor.BF16)
			after, errAfter := graph.Specialise(coded, request(t, p, m, 1024), tensor.BF16)
			if err := errors.Join(errBefore, errAfter); err != nil {
				t.Fatal(err)
			}
			for i, r := range after.Runs {
				got, want := r.Block.Cost, before.Runs[i].Block.Cost
				if got.LinearFLOPs > want.LinearFLOPs || got.AttentionFLOPs != want.AttentionFLOPs {
					t.Errorf("%s costs %+v, but %+v when uncoded", r.Name, got, want)
				}
				codes, repeated := r.Coded()
				if codes == 0 || repeated.LinearFLOPs == 0 || repeated.LinearFLOPs > want.LinearFLOPs/3 || repeated.AttentionFLOPs != 0 {
					t.Errorf("%s has %v of codes, and repeats %+v of %+v", r.Name, codes, repeated, want)
				}
			}
			for _, side := range []int64{64, 960} {
				if _, err := after.Within(request(t, p, m, side)); err != nil {
					t.Errorf("a request of %d pixels: %v", side, err)
				}
			}
			if n := len(nodesOf(&coded.Runs[0].Block, graph.OpAttention)); (m.Arch == "qwen_image" || m.Arch == "krea2") && n != 2 {
				t.Errorf("%d attentions, want one for the text's queries and one for the image's", n)
			}
		})
	}
}

func TestWireFormatKeepsBits(t *testing.T) {
	raw, err := wire.Marshal(rewrite(t, smallFlux()))
	if err != nil {
		t.Fatal(err)
	}
	if m, err := wire.Unmarshal(raw); err != nil || m.StateBits() != 3 {
		t.Errorf("the received graph does not have 3 state bits: %v", err)
	}
}

func TestF16ClampsStayOnTheResiduals(t *testing.T) {
	for _, m := range []*graph.Model{families.WithF16Clamps(rewrite(t, smallFlux())), rewrite(t, families.WithF16Clamps(smallFlux()))} {
		var saturated []graph.ValueID
		block := &m.Runs[1].Block
		for _, n := range block.Nodes {
			if n.Attrs.Saturate {
				saturated = append(saturated, n.Out...)
			}
		}
		if !slices.Equal(saturated, block.Outputs[:1]) {
			t.Errorf("values %v are saturated, want %v", saturated, block.Outputs[:1])
		}
	}
}

func TestRefusals(t *testing.T) {
	m := smallFlux()
	if same, err := codedstate.Rewrite(m, 0); same != m || err != nil {
		t.Errorf("0 bits change the model: %v", err)
	}
	recorded := &graph.Model{Arch: graph.RecordedArch, Head: graph.Graph{Nodes: []graph.Node{{Op: graph.OpRecorded, Recorded: &graph.Recorded{}}}}}
	withoutResidual := smallFlux()
	sum := nodesOf(&withoutResidual.Runs[1].Block, graph.OpGatedAdd)[0]
	sum.In[0] = sum.In[2]
	for _, c := range []struct {
		m             *graph.Model
		bits          int
		want          string
		isUnsupported bool
	}{
		{m, -3, "state bits -3", false},
		{m, 1, "state bits 1", false},
		{m, 5, "state bits 5", false},
		{rewrite(t, m), 2, "already coded in 3 bits", false},
		{recorded, 3, "recorded models", true},
		{withoutResidual, 3, "family flux (single_blocks: joint has no residual", true},
	} {
		_, err := codedstate.Rewrite(c.m, c.bits)
		if err == nil || !strings.Contains(err.Error(), c.want) || errors.Is(err, codedstate.ErrUnsupported) != c.isUnsupported {
			t.Errorf("got %v, want an error with %q", err, c.want)
		}
	}
}

func TestDamagedGraphsAreInvalid(t *testing.T) {
	first := func(m *graph.Model, op graph.Op) *graph.Node { return nodesOf(&m.Runs[1].Block, op)[0] }
	for want, damage := range map[string]func(*graph.Model){
		"uses features of op set 7": func(m *graph.Model) { m.OpSet = 6 },
		"7 bits, must be 2 to 6":    func(m *graph.Model) { first(m, graph.OpStateEncode).Attrs.Bits = 7 },
		"in 2 bits":                 func(m *graph.Model) { first(m, graph.OpStateDecode).Attrs.Bits = 2 },
		"cannot be saturated":       func(m *graph.Model) { first(m, graph.OpStateEncode).Attrs.Saturate = true },
		"must be f32":               func(m *graph.Model) { n := first(m, graph.OpStateEncode); n.In[1] = n.In[0] },
		"that it does not use":      func(m *graph.Model) { first(m, graph.OpLinear).Attrs.Bits = 3 },
		"used twice":                func(m *graph.Model) { first(m, graph.OpRMSNorm).Weights[0] = first(m, graph.OpLinear).Weights[0] },
	} {
		m := rewrite(t, smallFlux())
		damage(m)
		if err := graph.Validate(m); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}
