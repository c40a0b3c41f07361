// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampling

// FluxMaskChannels packs pixel masks [n,1,8h,8w] into the last 64 input channels of
// FLUX.1 Fill, [n,64,h,w]. Channel 8·(y mod 8)+(x mod 8) holds pixel (y,x) of each
// latent cell (ComfyUI comfy/model_base.py, Flux.concat_cond).
func FluxMaskChannels(mask []float32, n, h, w int) []float32 {
	const (
		cell     = 8 // pixels in each direction
		channels = cell * cell
	)
	out := make([]float32, len(mask))
	for i := range n {
		for c := range channels {
			for y := range h {
				for x := range w {
					out[((i*channels+c)*h+y)*w+x] = mask[(i*cell*h+y*cell+c/cell)*cell*w+x*cell+c%cell]
				}
			}
		}
	}
	return out
}
