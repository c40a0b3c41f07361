// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package windows

import (
	"encoding/binary"
	"math"
	"net/http"
	"path/filepath"
	"slices"
	"testing"
)

const maxDividedError = 1e-4 // relative L2 error in float32

// TestPortableDividedImage has ComfyUI and its confined child exchange tokens through a named mapping.
func TestPortableDividedImage(t *testing.T) {
	base := t.TempDir()
	copyPack(t, filepath.Join("..", "..", "comfyui", "tests", "real", "packs", "always_share", "__init__.py"), base, "always_share.py")
	comfy := startTwoGPUs(t, base)
	makePrompt := func(denoise float64) prompt {
		p := comfy.directPrompt("KSampler", 1)
		p["5"].Inputs["width"], p["5"].Inputs["height"] = 512, 512 // the fewest tokens that are divided
		p["6"].Inputs["steps"], p["6"].Inputs["denoise"] = 2, denoise
		p["8"] = node{"SaveLatent", inputs{"samples": link("6"), "filename_prefix": "latent"}}
		return p
	}
	want := comfy.run(makePrompt(0.99999)) // This denoise changes no step, but keeps the result from being reused.

	comfy.useSecondGPU()
	comfy.request(http.MethodPost, "/settings", []byte(`{"distorch.shareSingleImages": true}`), nil)
	comfy.request(http.MethodPost, "/always-share", []byte(`{"percent": 50, "is_equal": true, "divides_tokens": true}`), nil)
	id := comfy.queue(makePrompt(1))
	got := comfy.finish(id)
	if gpus := comfy.readOrigin(id).GPUs; !slices.Equal(gpus, []string{"this GPU", "first/cuda:1"}) {
		t.Fatalf("the image was made by %q, want both GPUs: %s", gpus, comfy.request(http.MethodGet, "/api/distorch/sidebar", nil, nil))
	}
	difference := measureError(readFloats(t, got), readFloats(t, want))
	t.Logf("the divided latent differs by %.1e", difference)
	if math.IsNaN(difference) || difference > maxDividedError {
		t.Errorf("the divided latent differs by %.1e, want at most %.0e", difference, maxDividedError)
	}
}

// readFloats returns all values of a safetensors file that has only float32.
func readFloats(t *testing.T, file []byte) []float32 {
	data := file[8+binary.LittleEndian.Uint64(file):]
	values := make([]float32, len(data)/4)
	_, err := binary.Decode(data, binary.LittleEndian, values)
	check(t, err)
	return values
}

// measureError returns the relative L2 error.
func measureError(got, want []float32) float64 {
	var difference, size float64
	for i, value := range want {
		difference = math.Hypot(difference, float64(got[i]-value))
		size = math.Hypot(size, float64(value))
	}
	return difference / size
}
