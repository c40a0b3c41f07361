// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

// WAN21Channels is the number of latent channels of WAN 2.1's VAE.
const WAN21Channels = 16

// WAN21 returns the latent format of WAN 2.1's VAE, with the given number of frames per cell. Some image families
// use it too (ComfyUI comfy/latent_formats.py Wan21).
func WAN21(frames int64) Latent {
	return Latent{
		Channels: WAN21Channels, Scale: 1, Pixels: 8, Frames: frames,
		Means: []float64{
			-0.7571, -0.7089, -0.9113, 0.1075, -0.1745, 0.9653, -0.1517, 1.5508,
			0.4134, -0.0715, 0.5517, -0.3632, -0.1922, -0.9497, 0.2503, -0.2921,
		},
		Deviations: []float64{
			2.8184, 1.4541, 2.3275, 2.6558, 1.2196, 1.7708, 2.6052, 2.0743,
			3.2687, 2.1526, 2.8652, 1.5579, 1.6382, 1.1253, 2.8251, 1.9160,
		},
	}
}
