// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package cut partitions a ComfyUI prompt into parts that run on different workers.
// It does no I/O, and the same input gives the same parts.
//
// The ComfyUI API and its pool import it. It must not import either of them.
package cut
