// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package statekernels holds the vector kernels of internal/kernels/statecodec. They are bit-identical
// to its portable kernels.
//
// Only the native engine imports this package.
package statekernels

//go:generate go -C ../../../../../tools run ./kernelgen/statekernels -pkg statekernels -out ../agent/engine/native/internal/statekernels/kernels_amd64.s -stubs ../agent/engine/native/internal/statekernels/stubs_amd64.go
