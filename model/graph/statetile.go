// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

// StateTileRows is the number of rows that [OpStateEncode] codes together.
const StateTileRows = 256

// StateTileWords returns the size of one coded tile in 32-bit words. A partial tile has the same size.
// Package internal/kernels/statecodec defines the format.
func StateTileWords(width int64, bits int) int64 {
	const outliers = 4
	padded := (width + 63) / 64 * 64
	bf16s := StateTileRows + (2+outliers)*padded // gains, means, scales and outlier rows
	return outliers + bf16s/2 + StateTileRows*padded/32*int64(bits)
}
