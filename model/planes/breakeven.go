// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planes

import "github.com/distorch/distorch/model/tensor"

// worth is the fraction of the uncompressed time that a compressed transfer must beat, because decoding takes
// threads from computing.
const worth = 0.95

// GroupBytes is the unit in which bytes are read and then decoded.
const GroupBytes = 4 << 20

// Transfer describes bytes that are sent over a link repeatedly.
type Transfer struct {
	Bytes  tensor.Bytes
	Ratio  float64 // original size divided by compressed size
	Link   float64 // bytes/s of the link
	Decode float64 // bytes/s of the decoder's output
}

// Plain returns the seconds of the transfer without compression.
func (t Transfer) Plain() float64 { return float64(t.Bytes) / t.Link }

// Compressed returns the seconds of the transfer with compression. Decoding overlaps with the transfer, except for
// the last group.
func (t Transfer) Compressed() float64 {
	n := float64(t.Bytes)
	return max(n/t.Ratio/t.Link, n/t.Decode) + min(n, GroupBytes)/t.Decode
}

// IsWorthCompressing reports whether compression makes the transfer faster.
func (t Transfer) IsWorthCompressing() bool {
	return t.Bytes > 0 && t.Ratio > 1 && t.Link > 0 && t.Decode > 0 && t.Compressed() < worth*t.Plain()
}

// Ratio returns the expected compression ratio of weights of a dtype. The ratios were measured on normally
// distributed values, which trained weights resemble. GGUF blocks are not compressed, because their codes are
// nearly random.
func Ratio(d tensor.DType) float64 {
	switch d {
	case tensor.BF16:
		return 1.5
	case tensor.F32:
		return 1.19
	case tensor.F16:
		return 1.13
	case tensor.F8E4M3:
		return 1.22
	case tensor.F8E5M2:
		return 1.45
	}
	return 1
}
