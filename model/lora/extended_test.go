// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
)

const wanWidth = 48

var wanImageToVideo = wan.Model{Channels: 16, Concat: 20, Hidden: wanWidth, Heads: 2, MLP: 80, Context: 40, Blocks: 2}

// applyToWAN puts a file, or a client's list of patches, on a model.
func applyToWAN(p wan.Model, mode lora.Mode, list string, tensors ...lora.Tensor) (*lora.Model, error) {
	f, err := lora.Parse(tensors)
	if list != "" {
		f, err = lora.ParsePatches(list, tensors)
	}
	if err != nil {
		return nil, err
	}
	g := p.Build(arch.Options{})
	return lora.Apply(lora.Base{Graph: g, Params: p, Stored: map[string]tensor.DType{}}, tensor.BF16, []lora.Use{{Name: "test", Patch: lora.Match(g, p, f), Mode: mode, Strength: 1}})
}

// A tensor that does not fit is skipped, and the rest of its layer applies.
func TestPatchesOfKernelsAndBiases(t *testing.T) {
	const d = wanWidth
	bias, norm := vec("patch_embedding.diff_b", d), vec("blocks.0.self_attn.norm_q.diff", d)
	for name, c := range map[string]struct {
		tensors []lora.Tensor
		skipped []string
	}{
		"a bias and a norm's scale": {[]lora.Tensor{bias, norm}, nil},
		"a norm's bias":             {[]lora.Tensor{vec("blocks.1.norm3.diff_b", d)}, nil},
		"a kernel":                  {[]lora.Tensor{vec("patch_embedding.diff", d, 36, 1, 2, 2)}, nil},
		"a pair on a kernel":        {[]lora.Tensor{vec("patch_embedding.lora_A.weight", 2, 36, 1, 2, 2), vec("patch_embedding.lora_B.weight", d, 2, 1, 1, 1)}, nil},
		"another model's kernel":    {[]lora.Tensor{vec("patch_embedding.diff", d, 16, 1, 2, 2), bias}, []string{"patch_embedding.diff"}},
		"a flattened kernel":        {[]lora.Tensor{vec("patch_embedding.diff", d, 144), norm}, []string{"patch_embedding.diff"}},
		"a bias that is not there":  {[]lora.Tensor{norm, vec("blocks.0.self_attn.norm_q.diff_b", d)}, []string{"blocks.0.self_attn.norm_q.diff_b"}},
		"a modulation table":        {[]lora.Tensor{vec("blocks.0.modulation.diff", 1, 6, d), bias}, []string{"blocks.0.modulation.diff"}},
	} {
		for _, mode := range []lora.Mode{lora.Add, lora.Merge} {
			m, err := applyToWAN(wanImageToVideo, mode, "", c.tensors...)
			if err != nil {
				t.Fatalf("%s, mode %s: %v", name, mode, err)
			}
			var skipped []string
			for _, n := range m.Uses[0].Patch.Unused {
				skipped = append(skipped, n.Keys...)
			}
			if !slices.Equal(skipped, c.skipped) {
				t.Errorf("%s, mode %s: skipped %v, want %v", name, mode, skipped, c.skipped)
			}
		}
	}
}

// The differences of norms in a LoRA with lightx2v's keys take a vector each.
func TestDifferencesOfNormsAreVectors(t *testing.T) {
	m, err := applyToWAN(wanImageToVideo, lora.Add, "", vec("blocks.0.norm3.diff", wanWidth), vec("blocks.0.norm3.diff_b", wanWidth), vec("blocks.1.self_attn.norm_q.diff", wanWidth))
	if err != nil {
		t.Fatal(err)
	}
	total := int64(0)
	for _, made := range m.Computed {
		n, _ := made.Shape.Elements()
		total += n
	}
	if want := 3 * wanImageToVideo.Blocks * wanWidth; total != want {
		t.Errorf("%d elements in %v, want %d", total, m.Computed, want)
	}
}

// A control LoRA gives text to video the input concat, from a file and from a client.
func TestControlLoRAWidensWAN(t *testing.T) {
	p := wanImageToVideo
	p.Concat = 0
	const list = `[{"key": "patch_embedding.weight", "type": "lora", "reshape": [48, 32, 1, 2, 2], "tensors": ["0.up", "0.down"]}]`
	file := func(channels int64) []lora.Tensor {
		return []lora.Tensor{vec("patch_embedding.lora_A.weight", 2, channels, 1, 2, 2), vec("patch_embedding.lora_B.weight", wanWidth, 2, 1, 1, 1), vec("patch_embedding.reshape_weight", 5)}
	}
	for name, c := range map[string]struct {
		list    string
		tensors []lora.Tensor
		refusal string
	}{
		"a file":                {"", file(32), ""},
		"a client":              {list, []lora.Tensor{vec("0.up", wanWidth, 2), vec("0.down", 2, 128)}, ""},
		"channels of no input":  {"", file(21), "takes 5 channels beside the noise"},
		"another shape":         {list, []lora.Tensor{vec("0.up", wanWidth, 2), vec("0.down", 2, 144)}, "is not the shape of up times down"},
		"a layer further in":    {strings.NewReplacer("patch_embedding", "blocks.0.self_attn.q", "32, 1, 2, 2", "128").Replace(list), []lora.Tensor{vec("0.up", wanWidth, 2), vec("0.down", 2, 128)}, "cannot become"},
		"a replaced linear":     {`[{"key": "head.head.bias", "type": "set", "tensors": ["0.set"]}]`, []lora.Tensor{vec("0.set", 64)}, "only the whole weight of a norm"},
		"a reshaped difference": {`[{"key": "head.head.bias", "type": "diff", "reshape": [64], "tensors": ["0.diff"]}]`, []lora.Tensor{vec("0.diff", 64)}, "reshape needs a patch of type lora"},
	} {
		for _, mode := range []lora.Mode{lora.Add, lora.Merge} {
			m, err := applyToWAN(p, mode, c.list, c.tensors...)
			switch {
			case c.refusal != "" && (err == nil || !strings.Contains(err.Error(), c.refusal)), c.refusal == "" && err != nil:
				t.Errorf("%s, mode %s: %v, want the refusal %q", name, mode, err, c.refusal)
			case err == nil && m.Params.Traits().Concat.Channels != 16:
				t.Errorf("%s, mode %s: %+v", name, mode, m.Params)
			}
		}
	}
}
