// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package sampler is the client side of diffusion sampling: it generates an image or video with a
// deployment. The denoising loop runs here, and each forward runs on the cluster.
// Forwards are retried when a node or a coordinator is lost.
//
// The commands run and quickstart import it; it must not import the
// coordinator or the agent. Sample always ends its run at the endpoint before it
// returns.
package sampler
