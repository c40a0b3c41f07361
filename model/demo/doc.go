// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package demo is the text encoder and image decoder of the demo checkpoint. It turns the words of a prompt
// into conditioning, and latents into an image. demo/README.md at the root of the repository has the rules.
//
// The commands import it. A Vocabulary is immutable after it has been read.
package demo
