// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"errors"
	"math"
	"os"
	"path/filepath"
	"testing"

	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// goldenFile is a file of the golden FLUX; the caller of the test closes nothing.
func goldenFile(t *testing.T, path ...string) checkpoint.File {
	t.Helper()
	f, err := checkpoint.Open(filepath.Join(append([]string{"..", "..", "model", "arch", "testdata", "golden", "flux"}, path...)...))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	return f
}

// allForms is a LoRA file with every form of difference: pairs, those of a norm
// and a bias, LoKr, LoHa and DoRA.
func allForms(t *testing.T) checkpoint.File {
	t.Helper()
	var data []safetensors.Data
	for name, shape := range map[string]tensor.Shape{
		"single_blocks.0.linear2.lora_up.weight": {64, 4}, "single_blocks.0.linear2.lora_down.weight": {4, 320},
		"double_blocks.0.img_attn.norm.query_norm.diff": {32}, "single_blocks.1.norm.key_norm.diff": {32}, "double_blocks.0.img_mlp.0.diff_b": {256},
		"transformer.transformer_blocks.1.attn.to_k.lokr_w1": {4, 4}, "transformer.transformer_blocks.1.attn.to_k.lokr_w2": {16, 16},
		"double_blocks.1.txt_mlp.2.lokr_w1": {8, 16}, "double_blocks.1.txt_mlp.2.lokr_w2": {8, 16},
		"double_blocks.0.txt_mlp.0.hada_w1_a": {256, 2}, "double_blocks.0.txt_mlp.0.hada_w1_b": {2, 64},
		"double_blocks.0.txt_mlp.0.hada_w2_a": {256, 2}, "double_blocks.0.txt_mlp.0.hada_w2_b": {2, 64},
		"single_blocks.2.linear1.lora_up.weight": {448, 4}, "single_blocks.2.linear1.lora_down.weight": {4, 64}, "single_blocks.2.linear1.dora_scale": {1, 64},
	} {
		n, err := shape.Elements()
		if err != nil {
			t.Fatal(err)
		}
		v := make([]float32, n)
		for i := range v {
			v[i] = float32((i*37+len(name))%23)/46 - 0.2
		}
		raw := make([]byte, 4*n)
		tensor.PutF32(raw, v)
		data = append(data, safetensors.Data{Entry: safetensors.Entry{Name: name, DType: tensor.F32, Shape: shape}, Bytes: raw})
	}
	var b bytes.Buffer
	path := filepath.Join(t.TempDir(), "forms.safetensors")
	if err := errors.Join(safetensors.Encode(&b, data, nil), os.WriteFile(path, b.Bytes(), 0o600)); err != nil {
		t.Fatal(err)
	}
	f, err := checkpoint.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	return f
}

func loraOn(t *testing.T, b *box, base checkpoint.File, name string, mode lora.Mode) stage.Config {
	t.Helper()
	return fileOn(t, b, base, goldenFile(t, name, "lora.safetensors"), mode)
}

func fileOn(t *testing.T, b *box, base, file checkpoint.File, mode lora.Mode) stage.Config {
	t.Helper()
	m, c := applied(t, base, file, mode)
	p, err := graph.Specialise(m, workload(), tensor.F32)
	if err != nil {
		t.Fatal(err)
	}
	cfg := b.config()
	cfg.Program, cfg.Checkpoint = p, c
	return cfg
}

// applied is a model with a LoRA, and what it is loaded from.
func applied(t *testing.T, base, file checkpoint.File, mode lora.Mode) (*graph.Model, stage.Checkpoint) {
	t.Helper()
	tensors := map[string]arch.Tensor{}
	for _, x := range base.Tensors() {
		tensors[x.Name] = arch.Tensor{Shape: x.Shape, DType: x.DType, Form: x.Form}
	}
	r, err := families.Recognise(tensors, base.Metadata())
	if err != nil {
		t.Fatal(err)
	}
	var header []lora.Tensor
	for _, x := range file.Tensors() {
		header = append(header, lora.Tensor{Name: x.Name, DType: x.DType, Shape: x.Shape})
	}
	parsed, err := lora.Parse(header)
	if err != nil {
		t.Fatal(err)
	}
	g := r.Params.Build(arch.Options{})
	patch := lora.Match(g, r.Params, parsed)
	if len(patch.Unused) > 0 {
		t.Fatal(patch.Unused)
	}
	m, err := lora.Apply(lora.Base{Graph: g, Params: r.Params, Stored: r.Stored}, tensor.F32,
		[]lora.Use{{Name: "file", Patch: patch, Mode: mode, Strength: 0.7}})
	if err != nil {
		t.Fatal(err)
	}
	o, err := lora.NewOverlay(base, r.Source, m, []checkpoint.File{file})
	if err != nil {
		t.Fatal(err)
	}
	made := func(weight string) bool {
		_, ok := m.Computed[weight]
		return ok
	}
	return m.Graph, stage.Checkpoint{File: o, Source: o.Source, Made: made}
}

// A LoRA's weights rest where their block does, on disk too, and the bits are
// the same; its strength is an input that changes from forward to forward.
func TestLoRABitsDoNotDependOnTiers(t *testing.T) {
	base, file := goldenFile(t, "dev", "model.safetensors"), allForms(t)
	var added, merged []byte
	for _, mode := range []lora.Mode{lora.Add, lora.Merge} {
		b := newBox(t, 0, 0, 0)
		outputs := func(cfg stage.Config) (out [][]byte) {
			st, err := stage.Load(t.Context(), cfg)
			if err != nil {
				t.Fatal(err)
			}
			defer st.Close()
			r, f := begin(t, b.device, st, workload())
			defer func() { r.Close(); f.Conditioning.Free() }()
			l, _ := graph.StepLayout(r.Program())
			for _, s := range []float32{0, 0.7, -0.5} {
				for _, v := range l.Values {
					if v.Name == lora.StrengthInput {
						tensor.PutF32(st.Inputs[0].Host()[v.Place.Offset:], []float32{s})
					}
				}
				if _, err := r.Do(t.Context(), f); err != nil {
					t.Fatal(err)
				}
				out = append(out, bytes.Clone(st.Outputs[0].Host()))
			}
			return out
		}
		want := outputs(fileOn(t, b, base, file, mode))
		if same := bytes.Equal(want[0], want[1]); same != (mode == lora.Merge) {
			t.Errorf("%s: the strength of a forward has a part in the output: %v", mode, !same)
		}
		if mode == lora.Add {
			added = want[1]
		} else {
			merged = want[1]
		}
		for _, k := range []offload.Kind{offload.Disk, offload.RAM, offload.Donor, offload.Remote} {
			for _, stored := range []bool{false, true} {
				cfg := fileOn(t, b, base, file, mode)
				cfg.Tiers, cfg.Stored = []offload.Tier{b.tier(k, 0, 4)}, stored
				for i, got := range outputs(cfg) {
					if !bytes.Equal(got, want[i]) {
						t.Errorf("%s, blocks in tier %v, stored %v: forward %d gives other bits", mode, k, stored, i)
					}
				}
			}
		}
	}
	if e := apart(t, added, merged); e > 1e-5 {
		t.Errorf("added is %.2g off from merged", e)
	}
}

// apart is how far two outputs of float32 are, over the largest value.
func apart(t *testing.T, a, b []byte) float64 {
	t.Helper()
	x, y := make([]float32, len(a)/4), make([]float32, len(b)/4)
	if err := errors.Join(tensor.ToF32(x, a, tensor.F32), tensor.ToF32(y, b, tensor.F32)); err != nil {
		t.Fatal(err)
	}
	diff, top := 0.0, 0.0
	for i := range y {
		diff, top = max(diff, math.Abs(float64(x[i]-y[i]))), max(top, math.Abs(float64(y[i])))
	}
	return diff / top
}
