// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package sampling implements the diffusion sampler around a model's forwards: seeded noise, noise schedules,
// Euler steps, classifier-free guidance (CFG) and image-to-image. It follows ComfyUI and PyTorch closely enough
// that a seed gives the same noise. Its output is bit-identical on every CPU (see model/numeric).
//
// The commands and verify import it. It is pure: it has no I/O, clock or global state, and a callback runs the
// forwards.
package sampling
