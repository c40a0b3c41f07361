// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux_test

import (
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

// What a file's reader refuses is refused before shapes are judged, which say
// nothing then.
func TestRefusesWeightsThatCannotBeRead(t *testing.T) {
	for _, c := range []struct {
		refusal quantised.Refusal
		kind    error
	}{
		{quantised.Refusal{Unsupported: true, Message: "NF4: use another file"}, arch.ErrNotSupported},
		{quantised.Refusal{Message: "the scale is NaN"}, arch.ErrMalformed},
	} {
		tensors := published(fluxDev(), tensor.BF16)
		tensors["img_in.weight"] = arch.Tensor{DType: tensor.U8, Shape: tensor.Shape{1 << 20, 1}, Form: quantised.Form{Refused: &c.refusal}}
		_, err := families.Recognise(tensors, nil)
		refused(t, err, c.kind, "quantised", c.refusal.Message)
	}
}

func TestGGUFTypesAreReadable(t *testing.T) {
	tensors := published(fluxDev(), tensor.F32)
	x := tensors["double_blocks.0.img_attn.qkv.weight"]
	x.DType = tensor.Q4_K
	tensors["double_blocks.0.img_attn.qkv.weight"] = x
	r, err := families.Recognise(tensors, map[string]string{"general.architecture": "flux"})
	if err != nil {
		t.Fatal(err)
	}
	if got := r.Stored["double_blocks.0.img_attn.qkv.weight"]; got != tensor.Q4_K {
		t.Errorf("stored as %v", got)
	}
	tensors["img_in.weight"] = arch.Tensor{Shape: tensor.Shape{3072, 64}, DType: tensor.Q4_K} // came reshaped
	_, err = families.Recognise(tensors, nil)
	refused(t, err, arch.ErrNotSupported, "dtype", "rows are not made of whole blocks of 256")
}

func TestGoldenScaledFP8(t *testing.T) {
	runGolden(t, filepath.Join("..", "testdata", "golden", "flux", "fp8-scaled"))
}

// The parts of a weight under diffusers names are read as they are where they are
// alike, else from copies.
func TestPartsOfWeightsStoredInTheirOwnWays(t *testing.T) {
	const weight = "double_blocks.0.img_attn.qkv.weight"
	parts := []string{"transformer_blocks.0.attn.to_q.weight", "transformer_blocks.0.attn.to_k.weight", "transformer_blocks.0.attn.to_v.weight"}
	fp8 := func(scale float32) arch.Tensor {
		return arch.Tensor{DType: tensor.F8E4M3, Shape: tensor.Shape{3072, 3072}, Form: quantised.Form{Scale: scale, Copies: true}}
	}
	bf16 := arch.Tensor{DType: tensor.BF16, Shape: tensor.Shape{3072, 3072}, Form: quantised.Form{Copies: true}}
	for _, c := range []struct {
		name   string
		stored []arch.Tensor
		as     tensor.DType
		copied bool
	}{
		{"one scale", []arch.Tensor{fp8(0.5), fp8(0.5), fp8(0.5)}, tensor.F8E4M3, false},
		{"a scale for each", []arch.Tensor{fp8(0.5), fp8(0.25), fp8(0)}, tensor.F8E4M3B64, true},
		{"fp8 and bf16", []arch.Tensor{fp8(0.5), bf16, fp8(0.5)}, tensor.F32, true},
	} {
		tensors := diffusers(fluxDev(), tensor.F8E4M3)
		var want arch.Source
		for i, p := range parts {
			tensors[p] = c.stored[i]
			from := p
			if c.copied {
				from = quantised.CopyName(c.as, p)
			}
			want.Slices = append(want.Slices, arch.Slice{Tensor: from, Rows: 3072})
		}
		r, err := families.Recognise(tensors, nil)
		if err != nil {
			t.Errorf("%s: %v", c.name, err)
			continue
		}
		if d := cmp.Diff(want, r.Source(weight)); d != "" || r.Stored[weight] != c.as {
			t.Errorf("%s: %s stored as %v, want %v", c.name, d, r.Stored[weight], c.as)
		}
	}
	tensors := diffusers(fluxDev(), tensor.F8E4M3)
	bf16.Copies = false
	tensors[parts[1]] = bf16
	_, err := families.Recognise(tensors, nil)
	refused(t, err, arch.ErrNotSupported, "dtype", "are parts of one weight and stored differently")
}

// SVDQuant's older folders have the blocks in a file of their own.
func TestQuantisedBlocksAloneAreNamed(t *testing.T) {
	why := &quantised.Refusal{Unsupported: true, Message: "SVDQuant"}
	_, err := families.Recognise(map[string]arch.Tensor{
		"single_transformer_blocks.0.mlp_fc1.qweight": {DType: tensor.I8, Shape: tensor.Shape{8, 8}, Form: quantised.Form{Refused: why}},
	}, nil)
	refused(t, err, arch.ErrNotSupported, "quantised", "SVDQuant")
}
