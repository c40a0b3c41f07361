// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// program specialises a published model for a small image, with one block in each run.
func program(t *testing.T, p arch.Published) *graph.Program {
	t.Helper()
	m := p.Params.Build(arch.Options{})
	words := map[string]int64{"width": 320, "height": 256}
	if _, ok := p.Workload["frames"]; ok {
		words["frames"] = 9
	}
	dims, err := m.Request(families.Workload(p.Params, words))
	if err != nil {
		t.Fatal(err)
	}
	out, err := graph.Specialise(m, dims, tensor.BF16)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// Every published model can be partitioned, and exactly one member computes each exchanged row.
func TestPublishedModels(t *testing.T) {
	for _, p := range families.Published() {
		if p.Params.Build(arch.Options{}).HasCaches() {
			continue // see TestParallelismRefusesCaches
		}
		t.Run(p.Name, func(t *testing.T) {
			c, err := shares.New(program(t, p), 4)
			if err != nil {
				t.Fatal(err)
			}
			s, err := c.At(program(t, p))
			if err != nil {
				t.Fatal(err)
			}
			third := s.Tokens / 3
			members := []shares.Span{{End: third}, {First: third, End: third + 1}, {First: third + 1, End: s.Tokens}}
			for run := range s.Program.Runs {
				steps, groups := s.Steps(run)
				for _, own := range members {
					if _, err := s.Entry(run, own); err != nil {
						t.Error(err)
					}
					for _, at := range steps {
						for g := range groups {
							if at.Kind != shares.Heads && g > 0 {
								break
							}
							if _, err := s.Piece(run, at, g, own); err != nil {
								t.Errorf("tokens %v: %v", own, err)
							}
						}
					}
				}
				tiled(t, s, run, members)
			}
		})
	}
}

// A member that omits a stream has fewer weights, and its exchanged items keep their locations.
func TestWithout(t *testing.T) {
	weights := func(s *shares.Sized) (n int64) {
		for run := range s.Program.Runs {
			steps, _ := s.Steps(run)
			for _, at := range steps {
				piece, err := s.Piece(run, at, 0, s.MaxSpan())
				if err != nil {
					t.Fatal(err)
				}
				if piece != nil {
					n += piece.Segment.Cost.WeightElements
				}
			}
		}
		return n
	}
	for name, stream := range map[string]string{"flux1-dev": "txt", "flux3-klein": "txt", "hunyuan-video": "txt", "qwen-image": "txt", "sd3.5-medium": "txt", "mochi": "text", "ltx-2": "audio.stream"} {
		t.Run(name, func(t *testing.T) {
			published := families.Published()
			p := program(t, published[slices.IndexFunc(published, func(p arch.Published) bool { return p.Name == name })])
			c, err := shares.New(p, 4)
			if err != nil {
				t.Fatal(err)
			}
			without, err := c.Without(p, stream)
			if err != nil {
				t.Fatal(err)
			}
			all, err := c.At(p)
			if err != nil {
				t.Fatal(err)
			}
			less, err := without.At(p)
			if err != nil {
				t.Fatal(err)
			}
			if a, b := weights(all), weights(less); float64(b) > 0.9*float64(a) {
				t.Errorf("%d weights without %s, %d with it", b, stream, a)
			}
			for run := range all.Program.Runs {
				for i, item := range all.Items(run) {
					if other := less.Items(run)[i]; !slices.Equal(item.Of(all.MaxSpan()), other.Of(all.MaxSpan())) {
						t.Errorf("run %d: item %d lies elsewhere without %s", run, i, stream)
					}
				}
			}
			if all.Allows(shares.Span{End: all.Tokens}) == less.Allows(shares.Span{End: all.Tokens}) {
				t.Errorf("a member without %s may have all tokens", stream)
			}
		})
	}
}

// tiled checks that the members' ranges cover every item, and that no two items overlap.
func tiled(t *testing.T, s *shares.Sized, run int, members []shares.Span) {
	t.Helper()
	var all []shares.ByteRange
	for _, item := range s.Items(run) {
		sum := tensor.Bytes(0)
		for _, own := range members {
			for _, part := range item.Of(own) {
				sum += part.Bytes
				all = append(all, part)
			}
		}
		if sum != item.Bytes() {
			t.Errorf("run %d: members have %v of an item of %v", run, sum, item.Bytes())
		}
	}
	slices.SortFunc(all, func(a, b shares.ByteRange) int { return int(a.At - b.At) })
	for i := 1; i < len(all); i++ {
		if before := all[i-1]; before.At+before.Bytes > all[i].At {
			t.Fatalf("run %d: stretches %v and %v meet", run, before, all[i])
		}
	}
	if n := len(all); n > 0 && all[n-1].At+all[n-1].Bytes > s.Sizes[shares.Window] {
		t.Errorf("run %d: %v ends behind the window of %v", run, all[n-1], s.Sizes[shares.Window])
	}
}

// FLUX.1 sends the keys and values of each head group, and computes independent work during the transfer.
func TestPieces(t *testing.T) {
	published := families.Published()
	p := program(t, published[slices.IndexFunc(published, func(p arch.Published) bool { return p.Name == "flux1-dev" })])
	c, err := shares.New(p, 8)
	if err != nil {
		t.Fatal(err)
	}
	s, err := c.At(p)
	if err != nil {
		t.Fatal(err)
	}
	for run, want := range []struct {
		name   string
		linear map[shares.Step]int // by step
	}{
		{"double_blocks", map[shares.Step]int{{Kind: shares.Once}: 2, {Kind: shares.Keys}: 2, {Kind: shares.Replicated}: 2, {Kind: shares.Rest}: 2, {Exchange: 1, Kind: shares.Rest}: 6}},
		{"single_blocks", map[shares.Step]int{{Kind: shares.Once}: 1, {Kind: shares.Keys}: 1, {Kind: shares.Replicated}: 1, {Kind: shares.Rest}: 2, {Exchange: 1, Kind: shares.Rest}: 1}},
	} {
		steps, groups := s.Steps(run)
		if groups != 8 || len(s.Items(run)) != 16 {
			t.Errorf("%s: %d groups of heads, %d items, want 8 and 16", want.name, groups, len(s.Items(run)))
		}
		for _, at := range steps {
			piece, err := s.Piece(run, at, 0, shares.Span{End: s.Tokens / 2})
			if err != nil {
				t.Fatal(err)
			}
			linears := 0
			for i := range piece.Segment.Steps {
				if piece.Segment.Steps[i].Op == graph.OpLinear {
					linears++
				}
			}
			if linears != want.linear[at] {
				t.Errorf("%s, %v: %d linears, want %d", want.name, at, linears, want.linear[at])
			}
		}
	}
}

// A block that combines several tokens into one, as a convolution does, is rejected with an *UnsupportedError.
func TestUncut(t *testing.T) {
	dims := []graph.Dim{{Name: "B", Min: 1, Max: 4, Request: "batch", Unit: 1}, {Name: "S", Min: 1, Max: 64, Request: "width", Unit: 1}}
	shape := []graph.Expr{graph.D("B"), graph.D("S"), graph.Int(4)}
	state := graph.Value{Name: "x", Shape: shape, Kind: graph.F32}
	through := func(out string, nodes ...graph.Node) graph.Graph {
		return graph.Graph{
			Values: []graph.Value{state, {Name: "pixels", Shape: []graph.Expr{graph.D("B"), graph.Int(1), graph.D("S"), graph.Int(4)}, Kind: graph.F32}, {Name: out, Shape: shape, Kind: graph.F32}},
			Inputs: []graph.ValueID{0}, Outputs: []graph.ValueID{2}, Nodes: nodes,
		}
	}
	reshape := func(in, out graph.ValueID) graph.Node {
		return graph.Node{Op: graph.OpReshape, In: []graph.ValueID{in}, Out: []graph.ValueID{out}}
	}
	m := &graph.Model{
		Arch: "unet", OpSet: graph.OpSet, Dims: dims, Inputs: []graph.Value{state}, Output: graph.Value{Name: "out", Shape: shape, Kind: graph.F32},
		Head: through("state", reshape(0, 1), reshape(1, 2)),
		Runs: []graph.Run{{Name: "blocks", Count: 2, State: []graph.Value{state}, Block: through("next", reshape(0, 1),
			graph.Node{Op: graph.OpPatchify, Attrs: graph.Attrs{Patch: [2]int64{1, 4}}, In: []graph.ValueID{1}, Out: []graph.ValueID{2}})}},
		Tail: through("out", reshape(0, 1), reshape(1, 2)),
	}
	if err := graph.Validate(m); err != nil {
		t.Fatal(err)
	}
	p, err := graph.Specialise(m, graph.Dims{"B": 1, "S": 8}, tensor.F32)
	if err != nil {
		t.Fatal(err)
	}
	var uncut *shares.UnsupportedError
	if _, err := shares.New(p, 1); !errors.As(err, &uncut) || uncut.Arch != "unet" || uncut.Part != "blocks" {
		t.Errorf("%v, want an Uncut of unet's blocks", err)
	}
}

func TestRowsOf(t *testing.T) {
	for name, want := range map[string]struct {
		of       string
		first, n int64
		part     bool
	}{
		"blocks.0.qkv.weight":             {"blocks.0.qkv.weight", 0, 0, false},
		"blocks.0.qkv.weight[3072+6144]":  {"blocks.0.qkv.weight", 3072, 6144, true},
		"blocks.0.qkv.weight[3072]":       {"blocks.0.qkv.weight[3072]", 0, 0, false},
		"blocks.0.qkv.weight[0+12].scale": {"blocks.0.qkv.weight[0+12].scale", 0, 0, false},
	} {
		if of, first, n, part := shares.RowsOf(name); of != want.of || first != want.first || n != want.n || part != want.part {
			t.Errorf("%s: %s, %d rows from %d on, %v", name, of, n, first, part)
		}
	}
}

// The exchange size that placement assumes equals the bytes that members send.
func TestExchangedIsWhatIsCounted(t *testing.T) {
	published := families.Published()
	for _, name := range []string{"flux1-dev", "krea2-turbo", "wan2.1-14b", "z-image"} {
		p := program(t, published[slices.IndexFunc(published, func(p arch.Published) bool { return p.Name == name })])
		c, err := shares.New(p, 4)
		if err != nil {
			t.Fatal(err)
		}
		s, err := c.At(p)
		if err != nil {
			t.Fatal(err)
		}
		for run := range p.Runs {
			sum := tensor.Bytes(0)
			for _, item := range s.Items(run) {
				sum += item.Bytes()
			}
			if _, counted := p.Runs[run].AttentionBytes(); counted != sum {
				t.Errorf("%s, run %d: %v are counted, %v exchanged", name, run, counted, sum)
			}
		}
	}
}

// One member can have all text tokens, or all audio tokens of a video. That never applies to the image,
// however small it is.
func TestLean(t *testing.T) {
	want := map[string]string{
		"flux1-dev": "txt", "qwen-image": "txt", "sd3.5-large": "txt", "hunyuan-video": "txt", "z-image": "txt", "mochi": "text", "ltx-2": "audio.stream",
		"wan2.1-14b": "", "wan2.1-vace-14b": "", "krea2-turbo": "",
	}
	for _, p := range families.Published() {
		stream, ok := want[p.Name]
		if !ok {
			continue
		}
		at := program(t, p)
		c, err := shares.New(at, 4)
		if err != nil {
			t.Fatal(err)
		}
		lean, err := c.MinorStreams(at)
		if err != nil {
			t.Fatalf("%s: %v", p.Name, err)
		}
		if got := strings.Join(lean.Streams, " "); got != stream || (lean.Part > 0) != (stream != "") {
			t.Errorf("%s: %.2f of the tokens are of %q, want %q", p.Name, lean.Part, got, stream)
		}
		delete(want, p.Name)
	}
	if len(want) > 0 {
		t.Errorf("no such models: %v", want)
	}
}
