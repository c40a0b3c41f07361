// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package qwenimage21_test

import (
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/qwenimage21"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
)

func published() qwenimage21.Model {
	return (qwenimage21.Family{}).Published()[0].Params.(qwenimage21.Model)
}

// header returns the tensors of the published file, with a prefix on each name.
func header(prefix string) map[string]arch.Tensor {
	out := map[string]arch.Tensor{}
	for name, s := range published().Build(arch.Options{}).Weights() {
		out[prefix+name] = arch.Tensor{Shape: s, DType: tensor.BF16}
	}
	return out
}

// apart returns the tensors of diffusers' file, in which gate and up are separate.
func apart() map[string]arch.Tensor {
	out := header("")
	for name, t := range maps.Clone(out) {
		if mlp, ok := strings.CutSuffix(name, "gate_up.weight"); ok {
			delete(out, name)
			half := arch.Tensor{Shape: tensor.Shape{t.Shape[0] / 2, t.Shape[1]}, DType: t.DType}
			out[mlp+"gate_layer.weight"], out[mlp+"proj.weight"] = half, half
		}
	}
	return out
}

func TestRecognisesPublishedFiles(t *testing.T) {
	for name, tensors := range map[string]map[string]arch.Tensor{"ComfyUI": header(""), "with a prefix": header("model.diffusion_model."), "diffusers": apart()} {
		r, err := families.Recognise(tensors, nil)
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		if d := cmp.Diff(published(), r.Params); d != "" || len(r.Unknown) > 0 || r.Arch != "qwen_image21" || r.Variant != "Qwen-Image 2.1" {
			t.Errorf("%s: %s %s, unknown %v (-want +got):\n%s", name, r.Arch, r.Variant, r.Unknown, d)
		}
	}
	if n := len(apart()); n != 297 {
		t.Errorf("%d tensors under diffusers' names, want 297", n)
	}
	parameters := int64(0)
	for _, x := range header("") {
		n, err := x.Shape.Elements()
		if err != nil {
			t.Fatal(err)
		}
		parameters += n
	}
	if parameters != 7_115_124_736 {
		t.Errorf("%d parameters, want 7115124736", parameters)
	}
}

func TestRefusesDamagedFiles(t *testing.T) {
	set := func(name string, s ...int64) func(map[string]arch.Tensor) {
		return func(m map[string]arch.Tensor) { m[name] = arch.Tensor{Shape: s, DType: tensor.BF16} }
	}
	for want, tc := range map[string]struct {
		kind   error
		damage func(map[string]arch.Tensor)
	}{
		`Qwen-Image 2.1 without "img_in.weight"`: {arch.ErrMalformed, func(m map[string]arch.Tensor) { delete(m, "img_in.weight") }},
		"transformer_blocks.7 is missing, but there is transformer_blocks.31": {arch.ErrMalformed, func(m map[string]arch.Tensor) {
			maps.DeleteFunc(m, func(n string, _ arch.Tensor) bool { return strings.HasPrefix(n, "transformer_blocks.7.") })
		}},
		"tensor modulation.1.weight is [8,4096], must be [16384,4096]": {arch.ErrMalformed, set("modulation.1.weight", 8, 4096)},
		"takes 64 channels and whose proj_out gives 16":                {arch.ErrNotSupported, set("proj_out.weight", 16, 4096)},
	} {
		tensors := header("")
		tc.damage(tensors)
		if _, err := families.Recognise(tensors, nil); !errors.Is(err, tc.kind) || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}

// A diffusers file without the block from which the widths are read counts as a damaged file of this family.
func TestRefusesDamagedFilesOfDiffusers(t *testing.T) {
	tensors := apart()
	maps.DeleteFunc(tensors, func(n string, _ arch.Tensor) bool { return strings.HasPrefix(n, "transformer_blocks.0.") })
	if _, err := families.Recognise(tensors, nil); !errors.Is(err, arch.ErrMalformed) || !strings.Contains(err.Error(), `without "transformer_blocks.0.`) {
		t.Errorf("%v", err)
	}
}

// A LoRA for gate or up changes only its half of the rows of the combined gate_up weight.
func TestLoRAsOfHalves(t *testing.T) {
	p := published()
	const mlp = "transformer_blocks.3.img_mlp."
	for _, tc := range []struct {
		layer       string
		first, rows int64
	}{{mlp + "gate_layer", 0, 12288}, {"transformer." + mlp + "proj", 12288, 12288}, {"lycoris_transformer_blocks_3_img_mlp_gate_up", 0, 24576}} {
		f, err := lora.Read([]lora.Tensor{
			{Name: tc.layer + ".lora_down.weight", DType: tensor.BF16, Shape: tensor.Shape{16, 4096}},
			{Name: tc.layer + ".lora_up.weight", DType: tensor.BF16, Shape: tensor.Shape{tc.rows, 16}},
		}, nil)
		if err != nil {
			t.Errorf("%s: %v", tc.layer, err)
			continue
		}
		patch := lora.Match(p.Build(arch.Options{}), p, f)
		pairs := patch.Pairs[mlp+"gate_up.weight"]
		if patch.Err() != nil || len(pairs) != 1 || pairs[0].First != tc.first || pairs[0].Rows != tc.rows {
			t.Errorf("%s changes %v, unused %v: %v", tc.layer, patch.Pairs, patch.Unused, patch.Err())
		}
	}
}

// References can be anywhere in the text without a new deployment. A reference is never placed
// before an earlier one.
func TestPlacesOfReferences(t *testing.T) {
	m := (qwenimage21.Family{}).Smallest().Build(arch.Options{})
	most, err := graph.Specialise(m, graph.Dims{"B": 2, "h": 9, "w": 8, "S_txt": 20, "ref0_h": 7, "ref0_w": 6, "ref1_h": 5, "ref1_w": 5}, tensor.BF16)
	if err != nil {
		t.Fatal(err)
	}
	for first := int64(0); first <= 21; first += 7 {
		for second := int64(0); second <= 21; second += 7 {
			at := graph.Dims{"B": 1, "h": 8, "w": 8, "S_txt": 19, "ref0_h": 7, "ref0_w": 3, "ref1_h": 2, "ref1_w": 5, "ref0_text_behind": first, "ref1_text_behind": second}
			p, err := most.Within(at)
			if err != nil {
				t.Errorf("%d and %d rows behind: %v", first, second, err)
				continue
			}
			if a, b := min(first, 19), min(first, second, 19); p.Dims["behind0"] != a || p.Dims["behind1"] != b {
				t.Errorf("%d and %d rows behind: taken for %d and %d", first, second, p.Dims["behind0"], p.Dims["behind1"])
			}
		}
	}
	positions := func(behind int64) string {
		at := graph.Dims{"B": 1, "h": 2, "w": 2, "S_txt": 3, "ref0_h": 1, "ref0_w": 2, "ref0_text_behind": behind}
		p, err := graph.Specialise(m, at, tensor.F32)
		if err != nil {
			t.Fatal(err)
		}
		mask, err := p.Constant("text.mask")
		if err != nil {
			t.Fatal(err)
		}
		return strings.ReplaceAll(fmt.Sprint(mask), "-Inf", "-")
	}
	for behind, want := range map[int64]string{
		0: "[0 - - - - 0 0 - - - 0 0 0 - -]",
		1: "[0 - - - - 0 0 - - - 0 0 0 0 0]",
		3: "[0 0 0 - - 0 0 0 0 - 0 0 0 0 0]",
	} {
		if got := positions(behind); got != want {
			t.Errorf("with %d rows behind the reference the text sees %s, want %s", behind, got, want)
		}
	}
}
