// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package verify

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/engine/sim"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/refexec"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

const causalRoot = "../model/arch/testdata/golden/wan_causal"

func openCausalCase(t *testing.T, name string) (*goldenCase, modelFile, *graph.Model, *video) {
	t.Helper()
	c, err := openCase(filepath.Join(causalRoot, name))
	check(t, err)
	t.Cleanup(c.close)
	cp, m, err := c.model(true, nil)
	check(t, err)
	t.Cleanup(func() { check(t, cp.File.Close()) })
	forwards, err := c.readVideo(m)
	check(t, err)
	return c, cp, m, forwards
}

func nativeLayout(t *testing.T, threads int) Layout {
	sets := isa.Supported()
	e, err := native.New(native.Config{ISA: sets[len(sets)-1], Threads: threads})
	check(t, err)
	return Layout{Engines: []engine.Engine{e}}
}

// checkCausalCases runs all cases in each layout, and the rolled case with offloaded blocks in the last layout.
// The outputs must be bit-identical.
func checkCausalCases(t *testing.T, layouts ...Layout) {
	digests := map[string]string{}
	for i, l := range layouts {
		check(t, Run(t.Context(), l, []string{causalRoot}, func(r Record) {
			key := r.Case + " " + r.Output
			if i == 0 {
				digests[key] = r.Digest
				t.Logf("%s: error %.2g", key, r.Error)
			}
			if !r.OK() || r.Digest != digests[key] {
				t.Errorf("layout %d: %+v, want the digest %s", i, r, digests[key])
			}
		}))
	}
	_, cp, m, forwards := openCausalCase(t, "rolled")
	p, err := graph.Specialise(m, forwards.workload, tensor.F32)
	check(t, err)
	l := Layout{Engines: layouts[len(layouts)-1].Engines}
	session, err := l.open(t.Context(), 0)
	check(t, err)
	pl := &Pipeline{program: p, sessions: []engine.Session{session}}
	defer func() { check(t, pl.Close()) }()
	cfg := l.stages(cp.Checkpoint, p)[0]
	cfg.Tiers = []offload.Tier{{Kind: offload.RAM, Blocks: 1}, {Kind: offload.Disk, FirstBlock: 1, Blocks: 1}}
	st, err := loadPiece(t.Context(), l, pl.sessions, cfg)
	check(t, err)
	pl.stages = []piece{st}
	out, err := forwards.run(t.Context(), pl)
	check(t, err)
	if digest(out) != digests["wan_causal/rolled out.f32"] {
		t.Error("offloading changes the output")
	}
}

func TestCausalCases(t *testing.T) {
	gpu, err := sim.New(sim.Config{Host: engine.NewAccount(tensor.GiB, ""), Devices: []sim.Device{{Name: "sim:0", Memory: tensor.GiB, Threads: 1}}})
	check(t, err)
	one, parallel := nativeLayout(t, 1), nativeLayout(t, 3)
	parallel.Tensor = []float64{1, 1}
	checkCausalCases(t, one, parallel, Layout{Engines: []engine.Engine{gpu, one.Engines[0]}, Stages: 2, Stored: true})
}

func TestCausalCasesOnPyTorch(t *testing.T) {
	on := func(device engine.DeviceID) []engine.Engine {
		return []engine.Engine{torchtest.Streams(t, torch.Config{Threads: 1, Only: device})}
	}
	cpu := Layout{Engines: on("cpu"), F16: true}
	checkCausalCases(t, cpu, Layout{Engines: on(torchtest.StreamsDevice), Stages: 2, Stored: true})
	newPatchedModel(t, "wan_causal/rolled").compareWithMergedCheckpoint(cpu)
	checkQuantisedCausalModel(t, cpu)
}

func TestCausalCaseWithFusedNormsOnPyTorch(t *testing.T) {
	e := torchtest.NewProducts(t, torch.Config{Threads: 1, Only: "cpu"})
	l := Layout{Engines: []engine.Engine{e.Engine}, Kernels: "norm=kitchen"}
	check(t, Run(t.Context(), l, []string{filepath.Join(causalRoot, "rolled")}, func(r Record) {
		if !r.OK() {
			t.Errorf("%+v", r)
		}
	}))
}

func TestQuantisedCausalModel(t *testing.T) { checkQuantisedCausalModel(t, nativeLayout(t, 1)) }

// checkQuantisedCausalModel runs a file with int8 attention layers, whose products write into the caches.
func checkQuantisedCausalModel(t *testing.T, l Layout) {
	params := wan.Model{Channels: 16, Hidden: 128, Heads: 1, MLP: 64, Context: 16, Blocks: 2, Causal: true}
	m, random := params.Build(arch.Options{}), rand.New(rand.NewPCG(1, 2))
	shapes := m.Weights()
	shapes["patch_embedding.weight"] = params.Names().Shapes["patch_embedding.weight"]
	var file []safetensors.Data
	for _, name := range sorted(shapes) {
		const scale, format = 1.0 / 1024, `{"format":"int8_tensorwise"}`
		n, _ := shapes[name].Elements()
		codes, values := make([]byte, n), make([]float32, n)
		for i := range codes {
			codes[i] = byte(random.IntN(255) - 127)
			values[i] = float32(int8(codes[i])) * scale
		}
		if !strings.Contains(name, "self_attn") || len(shapes[name]) != 2 {
			file = append(file, safetensors.FromFloat32s(name, shapes[name], values))
			continue
		}
		file = append(file,
			safetensors.Data{Entry: safetensors.Entry{Name: name, DType: tensor.I8, Shape: shapes[name]}, Bytes: codes},
			safetensors.FromFloat32s(name+"_scale", tensor.Shape{1}, []float32{scale}),
			safetensors.Data{Entry: safetensors.Entry{Name: strings.Replace(name, "weight", "comfy_quant", 1), DType: tensor.U8, Shape: tensor.Shape{int64(len(format))}}, Bytes: []byte(format)})
	}
	path := filepath.Join(t.TempDir(), "int8.safetensors")
	check(t, safetensors.WriteFile(path, file, nil))
	cp, _, err := openModel(path)
	check(t, err)
	defer cp.File.Close()
	_, _, _, forwards := openCausalCase(t, "rolled")
	run := func(stages int, integers bool) []float32 {
		l.Stages, l.Stored, l.Int8 = stages, true, integers
		out, err := (&verifier{ctx: t.Context(), layout: l}).runVideo(cp, m, forwards, tensor.F32)
		check(t, err)
		values, err := floats(out)
		check(t, err)
		return values
	}
	integers := run(1, true)
	if off := relative(integers, run(1, false)); !(off > 0 && off < 5e-3) {
		t.Errorf("integer products are %.2g from dequantised ones, want a rounding error", off)
	}
	if !slices.Equal(run(2, true), integers) {
		t.Error("two stages give another output than one")
	}
}

func TestCausalModelWithLoRAs(t *testing.T) {
	p, l := newPatchedModel(t, "wan_causal/rolled"), nativeLayout(t, 1)
	p.compareWithMergedCheckpoint(l)
	want := p.run(l, lora.Add, tensor.BF16, fileStrength, clientStrength)
	l.Stages = 2
	if !bytes.Equal(p.run(l, lora.Add, tensor.BF16, fileStrength, clientStrength), want) {
		t.Error("two stages give another output than one")
	}
}

// Ordinary samplers send a whole video with the zero header.
func TestZeroHeaderEqualsPlainWAN(t *testing.T) {
	_, cp, m, forwards := openCausalCase(t, "remainder")
	plain := cp.params.(wan.Model)
	plain.Causal = false
	v, in := &verifier{ctx: t.Context(), layout: nativeLayout(t, 1)}, forwards.inputs[0]
	in[causal.Input] = causal.Header{}.Encode()
	for _, compute := range []tensor.DType{tensor.F32, tensor.BF16} {
		run := func(m *graph.Model, words map[string]int64) []byte {
			maps.Copy(words, map[string]int64{"batch": 1, "text_tokens": 5, "frames": 8, "height": 32, "width": 32})
			dims, err := m.Request(words)
			check(t, err)
			out, err := v.once(graph.Specialise, cp, m, dims, in, compute, nil)
			check(t, err)
			return out
		}
		want := run(plain.Build(arch.Options{}), map[string]int64{})
		for _, words := range []map[string]int64{{}, {causal.Sink: 1, causal.Window: 2}} {
			if !bytes.Equal(run(m, words), want) {
				t.Errorf("%v, %v: the output differs from plain WAN's", compute, words)
			}
		}
	}
}

// The reference interpreter gives each value its own buffer, and this test keeps the frames in order. So the
// graph is checked without the stage's ring and shared buffers.
func TestCausalGraphIsPure(t *testing.T) {
	weights, err := safetensors.Open(filepath.Join(causalRoot, "framewise", "model.safetensors"))
	check(t, err)
	defer weights.Close()
	for _, name := range []string{"framewise", "rolled", "distant"} {
		_, _, m, forwards := openCausalCase(t, name)
		retained, got := refexec.Values{}, []float32(nil)
		for i, in := range forwards.inputs {
			header, err := causal.DecodeHeader(in[causal.Input])
			check(t, err)
			p, err := graph.Specialise(m, forwards.dims[i], tensor.F32)
			check(t, err)
			p, err = p.WithPast(int64(header.Past))
			check(t, err)
			machine := refexec.Machine{Program: p, Caches: maps.Clone(retained), Weight: func(name string) ([]float32, error) {
				values, _, err := weights.Float32s(name)
				return values, err
			}}
			out, err := machine.Forward(refexec.Values(in))
			check(t, err)
			got = append(got, out...)
			if header.Commits != (causal.ID{}) {
				retained = machine.Caches
			}
		}
		if off := relative(got, forwards.want); !(off <= 1e-5) {
			t.Errorf("%s: the error is %.2g", name, off)
		}
	}
}

// The rolled case must be sensitive to the cache's content and to positions, and a damaged case names its fault.
func TestChangedCausalCaseFails(t *testing.T) {
	for i, tc := range []struct {
		change func(*chunkCase)
		want   string // in the error; empty if only the output is wrong
	}{
		{func(c *chunkCase) { c.Request[causal.Window]++ }, ""},
		{func(c *chunkCase) { c.Request[causal.Sink]-- }, ""},
		{func(c *chunkCase) { c.Forwards[len(c.Forwards)-1].Frame++ }, ""},
		{func(c *chunkCase) { c.Forwards = slices.Repeat(c.Forwards, 2) }, "forward.6.x"},
		{func(c *chunkCase) { c.Forwards = nil }, "at least one forward"},
		{func(c *chunkCase) { c.Request[causal.Window] = -1 }, "window is -1"},
	} {
		c, _, _, _ := openCausalCase(t, "rolled")
		tc.change(c.Chunks)
		passed := true
		v := &verifier{ctx: t.Context(), layout: nativeLayout(t, 1), emit: func(r Record) { passed = passed && r.OK() }}
		if err := v.chunks(c); tc.want == "" && passed || !strings.Contains(fmt.Sprint(err), tc.want) {
			t.Errorf("change %d: passed %v with the error %v, want a failure %q", i, passed, err, tc.want)
		}
	}
}
