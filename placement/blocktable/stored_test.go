// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktable_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
)

func TestVariantsByTheirNames(t *testing.T) {
	for name, want := range map[string]placement.DType{
		"flux1-dev": "", "flux1-dev_int8_convrot": "i8_h256", "FLUX1-dev-fp8": "f8_e4m3", "flux1-dev_fp8_scaled": "f8_e4m3",
		"wan2.1-14b_fp8_e5m2": "f8_e5m2", "flux1-schnell-Q4_K": "q4_k", "flux1-dev-nvfp4": "f4_nv64", "flux1-dev.mxfp8": "f8_mx32",
		"flux1-dev-int8-convrot": "i8_h256", "flux1-dev_w4a8": "i4s_h256", "flux1-dev_w6a8": "i6s_h256", "flux1-dev_w4a4": "i4_h256", "flux1-dev_fp8mixed": "f8_e4m3",
		"flux1-dev-kontext_fp8_scaled": "f8_e4m3", "FLUX.1-Krea-dev": "", "wan2.1_t2v_14B_fp8_scaled": "f8_e4m3", "qwen_image_fp8_e4m3fn": "f8_e4m3", "hunyuan_video_t2v_720p_bf16": "bf16",
	} {
		k, stored, err := blocktable.LookupVariant(name)
		if err != nil || stored != want {
			t.Errorf("%s is stored as %q (%v), want %q", name, stored, err, want)
			continue
		}
		if _, err := k.Model(blocktable.Workload{Stored: stored}); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	for _, name := range []string{"flux1-devint8", "int8", "-int8", "flux9-fp8", "", "flux1-dev_int8_convrot_x", "wan2.2_s2v_14B_fp8_scaled", "hunyuanvideo1.5_720p_t2v_fp16", "flux1-dev-fp8-q8_0", "ltx-2.4", "flux1-dev-22b"} {
		if _, _, err := blocktable.LookupVariant(name); err == nil {
			t.Errorf("%s is known", name)
		}
	}
}

func TestSpellings(t *testing.T) {
	for name, want := range map[string]string{
		"qwen-image-edit": "qwen-image", "qwen_image_edit_2511_bf16.safetensors": "qwen-image bf16", "Qwen-Image-2.1": "qwen-image-2.1", "qwenimage": "qwen-image",
		"ltx-2.3-22b-distilled-fp8": "ltx-2.3 f8_e4m3", "ltx-2-19b-dev-fp8": "ltx-2 f8_e4m3", "LTX2.3": "ltx-2.3", "ltx-video-2b-v0.9.5": "ltxv-2b",
		"wan2.1_i2v_480p_14B_fp8_scaled": "wan2.1-i2v-14b f8_e4m3", "Wan2_1-T2V-14B_fp8_e4m3fn_scaled_KJ": "wan2.1-14b f8_e4m3", "wan22-14b": "wan2.2-14b",
		"Wan2.2-I2V-A14B-HighNoise-Q4_K_M.gguf": "wan2.2-i2v-14b q4_k", "wan2.1_t2v_1.3B_fp16": "wan2.1-1.3b f16", "wan2.2_ti2v_5B_fp16": "wan2.2-5b f16",
		"flux-dev": "flux1-dev", "flux-kontext": "flux1-dev", "FLUX.2-dev": "flux2-dev", "flux-2-klein-base-4b-fp8": "flux2-klein-4b f8_e4m3",
		"flux3-klein-base": "flux3-klein-base", "zimage-turbo": "z-image-turbo", "z_image_base": "z-image", "sd35_large_turbo": "sd3.5-large-turbo",
		"Chroma1-HD": "chroma", "hunyuan_video_image_to_video_720p_bf16": "hunyuan-video-i2v bf16",
	} {
		k, stored, err := blocktable.LookupVariant(name)
		if got := strings.TrimSpace(k.Name + " " + string(stored)); err != nil || got != want {
			t.Errorf("%s is %q (%v), want %q", name, got, err, want)
		}
	}
	for _, name := range blocktable.Names() {
		if k, _, err := blocktable.LookupVariant(name); err != nil || k.Name != name {
			t.Errorf("%s is %q (%v)", name, k.Name, err)
		}
	}
}

// FLUX.1's file in int8 with its modulations in two bytes has 15.4 GB: a third
// of a double block's parameters are modulations, and a seventh of a single one's.
func TestModulationsOfQuantisedFilesKeepTwoBytes(t *testing.T) {
	k, err := blocktable.Lookup("flux1-dev")
	if err != nil {
		t.Fatal(err)
	}
	size := func(stored placement.DType) (n placement.Bytes) {
		m, err := k.Model(blocktable.Workload{Stored: stored})
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range m.Runs {
			n += placement.Bytes(r.Count) * r.Block.Weights
		}
		return n
	}
	all, narrow := size("bf16"), size("i8_h256")
	modulations := placement.Bytes(19*12*3072*3072 + 38*3*3072*3072)
	want := (all/2-modulations)*260/256 + 2*modulations
	if off := float64(narrow-want) / float64(want); off > 1e-3 || off < -1e-3 {
		t.Errorf("int8 takes %v, want %v of %v", narrow, want, all)
	}
}

// A name that several models' begin with means all of them, one model's alone none.
func TestFamilies(t *testing.T) {
	for name, first := range map[string]string{
		"wan2.2": "wan2.2-14b", "WAN": "wan2.1-14b", "flux": "flux1-dev", "FLUX.1": "flux1-dev", "flux2-klein": "flux2-klein-9b",
		"wan2.2-14b": "", "flux1-dev-fp8": "", "": "", "f": "", "wan2": "wan2.1-14b", "wan2.2-": "wan2.2-14b", "flux1": "flux1-dev", "no": "",
		"hun": "hunyuan-video", "qwen-image-2": "qwen-image-2.1", "wan2.1-1": "wan2.1-1.3b",
	} {
		got := ""
		if all := blocktable.Family(name); len(all) > 0 {
			got = all[0].Name
		}
		if got != first {
			t.Errorf("%q: %q first, want %q", name, got, first)
		}
	}
	both := []string{}
	for _, k := range blocktable.Family("ltx") {
		both = append(both, k.Name)
	}
	if !slices.Contains(both, "ltxv-2b") || !slices.Contains(both, "ltx-2") {
		t.Errorf("ltx means %v, want LTX-Video's models and LTX-2's", both)
	}
}
