// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch_test

import (
	"testing"

	"github.com/distorch/distorch/model/arch"
)

func TestExpertsByName(t *testing.T) {
	e := &arch.Experts{Words: [2]string{"high", "low"}}
	for path, want := range map[string]struct {
		which int
		other string // of the file alone
	}{
		"wan2.2_t2v_high_noise_14B_fp8_scaled.safetensors":    {0, "wan2.2_t2v_low_noise_14b_fp8_scaled.safetensors"},
		"Wan2.2-T2V-A14B-LowNoise-Q4_K_M.gguf":                {1, "wan2.2-t2v-a14b-highnoise-q4_k_m.gguf"},
		"Wan2_2-I2V-A14B-HIGH_fp8.safetensors":                {0, "wan2_2-i2v-a14b-low_fp8.safetensors"},
		"high":                                                {0, "low"},
		"low_noise_model/diffusion_pytorch_model.safetensors": {1, ""},
		`C:\wan\high\part-1.safetensors`:                      {0, ""},
		"mixWan22_i2vHigh.safetensors":                        {0, "mixwan22_i2vlow.safetensors"},
		"mixWAN22I2VLowV20.gguf":                              {1, "mixwan22i2vhighv20.gguf"},
		"mix_I2VHIGH.gguf":                                    {0, "mix_i2vlow.gguf"},
		"mix14blow_t2vlow.gguf":                               {1, "mix14blow_t2vhigh.gguf"},
		"SuperHighQuality_low.gguf":                           {1, "superhighquality_high.gguf"},
		"YELLOW-Thigh-FlowHighres-HIGHWAY.gguf":               {-1, ""},
		"flow-slow-highway.safetensors":                       {-1, ""},
		"été_high.gguf":                                       {0, "été_low.gguf"},
		"low_poly_HighNoise.gguf":                             {0, "low_poly_lownoise.gguf"},
		"low-light.high.noise.gguf":                           {0, "low-light.low.noise.gguf"},
		"":                                                    {-1, ""},
	} {
		if got := e.ForFile(path); got != want.which {
			t.Errorf("%s: %d, want %d", path, got, want.which)
		}
		if base := path[max(lastSlash(path), 0):]; e.Other(base) != want.other {
			t.Errorf("the other of %s is %q, want %q", base, e.Other(base), want.other)
		}
	}
}

// A word of a LoRA's name may be of what it shows.
func TestExpertsOfALoRA(t *testing.T) {
	e := &arch.Experts{Words: [2]string{"high", "low"}}
	for name, want := range map[string]int{
		"style_high_noise.safetensors": 0, "style-LOW.safetensors": 1, "style_low_v1.1.safetensors": 1, "low_lora.safetensors": 1, "loras/high/style.safetensors": 0,
		"orbitWan22_i2vHigh.safetensors": 0, "orbit_lowV2.safetensors": 1, "HighHeelsV2.safetensors": -1, "myLowPoly.safetensors": -1,
		"low_poly.safetensors": -1, "high-heels_14B.safetensors": -1, "low_poly_high_noise.safetensors": 0, "style.safetensors": -1,
	} {
		if got := e.ForLoRA(name, []string{name}); got != want {
			t.Errorf("%s: %d, want %d", name, got, want)
		}
	}
	if got := e.ForLoRA("X_HIGH_Fast.gguf", []string{"X_HIGH_Fast.gguf", "x_Low_fast.gguf"}); got != 0 {
		t.Errorf("beside its like: %d", got)
	}
}

func lastSlash(path string) int {
	for i := len(path) - 1; i >= 0; i-- {
		if path[i] == '/' || path[i] == '\\' {
			return i + 1
		}
	}
	return 0
}
