// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package verify

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// smallModels are golden cases that together have every family.
var smallModels = []string{
	"chroma/t2i", "flux/dev", "flux2/t2i", "flux3/edit_flow_map", "hunyuan_video/i2v_replace", "krea2/edit_index", "ltx2/v23_i2v", "ltxv/i2v_per_token",
	"lumina2/t2i_bf16", "mochi/t2v", "qwen_image/edit_index", "qwen_image21/edit_slots", "sd35/medium_q4", "wan/flf2v", "wan/vace_two", "z_image/t2i",
}

// unpatchedByComfyUI matches the parameters of modules that have submodules.
var unpatchedByComfyUI = regexp.MustCompile(`(\.modulation|emb_pos|pad_token|pos_embed|pos_frequencies|learnable_registers|pos_embedding)$|scale_shift_table`)

// The strengths of the test's two LoRAs, and how far their result may be from the
// merged checkpoint's. Leaving out one tensor's difference is further off.
const (
	fileStrength, clientStrength = 0.7, -0.4
	mergedTolerance              = 2e-5
)

// patchedModel is a golden case's model with two LoRAs that each change every
// tensor, and a checkpoint into which the test merged them itself.
type patchedModel struct {
	t       *testing.T
	model   modelFile
	base    lora.Base
	in      Tensors
	at      graph.Dims
	video   *video // replaces in and at for a model with caches
	random  *rand.Rand
	shapes  map[string]tensor.Shape // of the weights, as the file stores them
	values  map[string][]float32    // of the weights, merged so far
	files   []string
	patches []*lora.Patch
}

func newPatchedModel(t *testing.T, name string) *patchedModel {
	t.Helper()
	c, err := openCase(filepath.Join("..", "model", "arch", "testdata", "golden", filepath.FromSlash(name)))
	check(t, err)
	t.Cleanup(c.close)
	given := c.given()
	guided := slices.Contains(given, "guidance")
	cp, m, err := c.model(guided, given)
	check(t, err)
	t.Cleanup(func() { check(t, cp.File.Close()) })
	p := &patchedModel{t: t, model: cp, random: rand.New(rand.NewPCG(24, 6)), shapes: map[string]tensor.Shape{}, values: map[string][]float32{}}
	given = slices.DeleteFunc(given, func(n string) bool { return c.unread(m, c.traits, n) })
	if m.HasCaches() {
		p.in = Tensors{}
		p.video, err = c.readVideo(m)
	} else {
		p.in, p.at, err = c.inputs(m, given)
	}
	check(t, err)
	p.base = lora.Base{Graph: m, Params: cp.params, Options: arch.Options{OmitGuidance: !guided}, Stored: map[string]tensor.DType{}}
	for weight, shape := range m.Weights() {
		p.base.Stored[weight] = tensor.F32 // merged weights are then not rounded
		p.readWeight(weight, shape)
	}
	p.addExtractedFile()
	p.addClientPatches()
	return p
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// readWeight reads a weight, and its shape in the file where it is one tensor there.
func (p *patchedModel) readWeight(name string, shape tensor.Shape) {
	source := p.model.Source(name).Slices
	for _, s := range source {
		t, _ := p.model.File.Lookup(s.Tensor)
		n, err := t.Shape.Elements()
		check(p.t, err)
		raw, v := make([]byte, t.Size), make([]float32, n)
		check(p.t, p.model.File.ReadAt(raw, t, 0))
		check(p.t, tensor.ToF32(v, raw, t.DType))
		for i := range v {
			if t.Scale != 0 {
				v[i] *= t.Scale
			}
		}
		row := n / t.Shape[0]
		if v = v[s.First*row:]; s.Rows > 0 {
			v = v[:s.Rows*row]
		}
		if len(source) == 1 && int64(len(v)) == n {
			shape = t.Shape
		}
		p.values[name] = append(p.values[name], v...)
	}
	p.shapes[name] = shape
}

func (p *patchedModel) noise(n int64, spread float64) []float32 {
	v := make([]float32, n)
	for i := range v {
		v[i] = float32(p.random.NormFloat64() * spread)
	}
	return v
}

// difference merges a random difference of a weight and returns it.
func (p *patchedModel) difference(weight, name string, strength float32) safetensors.Data {
	v := p.values[weight]
	diff := p.noise(int64(len(v)), 0.02)
	for i, d := range diff {
		v[i] += strength * d
	}
	return safetensors.FromFloat32s(name, p.shapes[weight], diff)
}

// pair merges a random pair of rank 2 and returns it. That of a convolution has
// the kernel's dimensions.
func (p *patchedModel) pair(weight, upName, downName string, strength float32) []safetensors.Data {
	const rank = 2
	v, shape := p.values[weight], p.shapes[weight]
	n, k := shape[0], int64(len(v))/shape[0]
	up, down := p.noise(n*rank, 0.1), p.noise(rank*k, 0.1)
	for i := range n {
		for j := range k {
			v[i*k+j] += strength * (up[i*rank]*down[j] + up[i*rank+1]*down[k+j])
		}
	}
	upShape := append(tensor.Shape{n, rank}, slices.Repeat([]int64{1}, len(shape)-2)...)
	return []safetensors.Data{safetensors.FromFloat32s(upName, upShape, up), safetensors.FromFloat32s(downName, append(tensor.Shape{rank}, shape[1:]...), down)}
}

// addExtractedFile adds a LoRA with the keys of one that is extracted from two
// checkpoints: pairs of matrices, and differences of all other tensors.
func (p *patchedModel) addExtractedFile() {
	var file []safetensors.Data
	var skipped []string
	for _, name := range sorted(p.shapes) {
		layer, isWeight := strings.CutSuffix("diffusion_model."+name, ".weight")
		switch of, isBias := strings.CutSuffix(layer, ".bias"); {
		case isBias:
			file = append(file, p.difference(name, of+".diff_b", fileStrength))
		case isWeight && len(p.shapes[name]) == 2:
			file = append(file, p.pair(name, layer+".lora_up.weight", layer+".lora_down.weight", fileStrength)...)
		case unpatchedByComfyUI.MatchString(name):
			file, skipped = append(file, p.difference(name, layer+".diff", 0)), append(skipped, layer+".diff")
		default:
			file = append(file, p.difference(name, layer+".diff", fileStrength))
		}
	}
	slices.Sort(skipped)
	p.add(file, nil, skipped)
}

// addClientPatches adds a client's list of patches: pairs of kernels and of
// two-dimensional tables, and differences of all other tensors.
func (p *patchedModel) addClientPatches() {
	var file []safetensors.Data
	var list []map[string]any
	for i, name := range sorted(p.shapes) {
		up, down, diff := fmt.Sprint(i, ".up"), fmt.Sprint(i, ".down"), fmt.Sprint(i, ".diff")
		if rank := len(p.shapes[name]); rank > 3 || rank == 2 && !strings.HasSuffix(name, ".weight") {
			file = append(file, p.pair(name, up, down, clientStrength)...)
			list = append(list, map[string]any{"key": name, "type": "lora", "tensors": []string{up, down}})
		} else {
			file = append(file, p.difference(name, diff, clientStrength))
			list = append(list, map[string]any{"key": name, "type": "diff", "tensors": []string{diff}})
		}
	}
	text, err := json.Marshal(list)
	check(p.t, err)
	p.add(file, map[string]string{lora.PatchesKey: string(text)}, nil)
}

// add writes and matches a LoRA file, of which exactly the skipped keys must be listed.
func (p *patchedModel) add(file []safetensors.Data, metadata map[string]string, skipped []string) {
	path := filepath.Join(p.t.TempDir(), "lora.safetensors")
	check(p.t, safetensors.WriteFile(path, file, metadata))
	f := p.open(path)
	parsed, err := lora.Read(wire.LoRATensors(f), f.Metadata())
	check(p.t, err)
	patch := lora.Match(p.base.Graph, p.base.Params, parsed)
	check(p.t, patch.Err())
	var listed []string
	for _, n := range patch.Unused {
		listed = append(listed, n.Keys...)
	}
	if !slices.Equal(listed, skipped) {
		p.t.Fatalf("not applied: %v, want %v", patch.Unused, skipped)
	}
	p.files, p.patches = append(p.files, path), append(p.patches, patch)
}

func (p *patchedModel) open(path string) checkpoint.File {
	f, err := checkpoint.Open(path)
	check(p.t, err)
	p.t.Cleanup(func() { check(p.t, f.Close()) })
	return f
}

func (p *patchedModel) forward(l Layout, cp stage.Checkpoint, m *graph.Model, in Tensors, compute tensor.DType) []byte {
	p.t.Helper()
	v := &verifier{ctx: p.t.Context(), layout: l}
	if p.video != nil {
		for _, inputs := range p.video.inputs {
			maps.Copy(inputs, in)
		}
		out, err := v.runVideo(modelFile{Checkpoint: cp}, m, p.video, compute)
		check(p.t, err)
		return out
	}
	out, err := v.once(graph.Specialise, modelFile{Checkpoint: cp}, m, p.at, in, compute, nil)
	check(p.t, err)
	return out
}

// runMergedCheckpoint returns the output of the checkpoint that the test merged.
func (p *patchedModel) runMergedCheckpoint(l Layout) []byte {
	var all []safetensors.Data
	for name, shape := range p.shapes {
		all = append(all, safetensors.FromFloat32s(name, shape, p.values[name]))
	}
	path := filepath.Join(p.t.TempDir(), "merged.safetensors")
	check(p.t, safetensors.WriteFile(path, all, nil))
	return p.forward(l, stage.Checkpoint{File: p.open(path), Source: new(arch.Recognised).Source}, p.base.Graph, p.in, tensor.F32)
}

// run returns the output with both LoRAs at the given strengths.
func (p *patchedModel) run(l Layout, mode lora.Mode, compute tensor.DType, strengths ...float32) []byte {
	p.t.Helper()
	var uses []lora.Use
	var files []checkpoint.File
	for i, patch := range p.patches {
		uses, files = append(uses, lora.Use{Name: fmt.Sprint(i), Patch: patch, Mode: mode, Strength: strengths[i]}), append(files, p.open(p.files[i]))
	}
	m, err := lora.Apply(p.base, compute, uses)
	check(p.t, err)
	o, err := lora.NewOverlay(p.model.File, p.model.Source, m, files)
	check(p.t, err)
	in := maps.Clone(p.in)
	if mode == lora.Add {
		in[lora.StrengthInput] = strengths
	}
	return p.forward(l, stage.Checkpoint{File: o, Source: o.Source}, m.Graph, in, compute)
}

// compareWithMergedCheckpoint checks both modes in float32.
func (p *patchedModel) compareWithMergedCheckpoint(l Layout) {
	want, err := floats(p.runMergedCheckpoint(l))
	check(p.t, err)
	for _, mode := range []lora.Mode{lora.Add, lora.Merge} {
		got, err := floats(p.run(l, mode, tensor.F32, fileStrength, clientStrength))
		check(p.t, err)
		if off := relative(got, want); math.IsNaN(off) || off > mergedTolerance {
			p.t.Errorf("mode %s: %.2g from the merged checkpoint", mode, off)
		}
	}
}

// LoRAs that change every tensor of a model give the output of a checkpoint that
// the test merged itself. The output is bit-identical under every split, and at
// strength 0 it is that of the model without them.
func TestLoRAPatchesEveryTensor(t *testing.T) {
	sets := isa.Supported()
	e, err := native.New(native.Config{ISA: sets[len(sets)-1], Threads: 1})
	check(t, err)
	engines := []engine.Engine{e}
	for _, name := range smallModels {
		t.Run(name, func(t *testing.T) {
			p, one := newPatchedModel(t, name), Layout{Engines: engines}
			p.compareWithMergedCheckpoint(one)
			if !bytes.Equal(p.run(one, lora.Add, tensor.BF16, 0, 0), p.forward(one, p.model.Checkpoint, p.base.Graph, p.in, tensor.BF16)) {
				t.Error("strength 0 gives other bits than the model without LoRAs")
			}
			for _, mode := range []lora.Mode{lora.Add, lora.Merge} {
				want := p.run(one, mode, tensor.BF16, fileStrength, clientStrength)
				for split, l := range map[string]Layout{
					"layers": {Engines: engines, Stages: 2},
					"tokens": {Engines: engines, Shares: []float64{3, 2}, Groups: 2, Chunks: 2, Heads: mode == lora.Add},
					"tensor": {Engines: engines, Tensor: []float64{2, 1}},
				} {
					if !bytes.Equal(p.run(l, mode, tensor.BF16, fileStrength, clientStrength), want) {
						t.Errorf("mode %s: the split by %s gives other bits than one device", mode, split)
					}
				}
			}
		})
	}
}

// These models have every kind of tensor: kernels, tables, and norms with a bias
// or a scale around 1.
func TestLoRAPatchesEveryTensorOnPyTorch(t *testing.T) {
	l := Layout{Engines: []engine.Engine{torchtest.Engine(t, torch.Config{Threads: 1})}}
	for _, name := range []string{"wan/flf2v", "krea2/edit_index", "z_image/t2i"} {
		t.Run(name, func(t *testing.T) { newPatchedModel(t, name).compareWithMergedCheckpoint(l) })
	}
}

// PyTorch chooses kernels by the number of rows, which sequence parallelism changes.
func TestLoRAIsBitIdenticalUnderSplitsOnPyTorch(t *testing.T) {
	engines := []engine.Engine{torchtest.Engine(t, torch.Config{Threads: 1})}
	p := newPatchedModel(t, "wan/flf2v")
	want := p.run(Layout{Engines: engines}, lora.Add, tensor.BF16, fileStrength, clientStrength)
	for split, l := range map[string]Layout{
		"layers": {Engines: engines, Stages: 2},
		"tokens": {Engines: engines, Shares: []float64{3, 2}, Groups: 2, Chunks: 2},
	} {
		if !bytes.Equal(p.run(l, lora.Add, tensor.BF16, fileStrength, clientStrength), want) {
			t.Errorf("the split by %s gives other bits than one device", split)
		}
	}
}
