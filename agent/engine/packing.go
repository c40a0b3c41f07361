// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package engine

import "github.com/distorch/distorch/model/tensor"

// RowPlacer is a Placer that also locates the rows of its packed weights. Sequence parallelism splits
// fused matrices by rows, and takes these rows over from a program that has the whole matrix.
type RowPlacer interface {
	Placer
	// Packing returns the layout of weight i, in the segment's order.
	Packing(i int) Packing
}

// Packing is the layout of one packed weight.
type Packing struct {
	// Form names the layout. Within a session and a compute dtype, equal rows in equal forms have equal bytes.
	Form string
	// TileRows is the number of rows that are packed together. Only whole tiles can be copied.
	TileRows int64
	// Sections are valid if the weight consists of whole tiles. Without any, it can only be copied whole.
	Sections []Section
}

// Section is a contiguous part of a packed weight, such as its codes or its scales.
type Section struct {
	Offset, Bytes tensor.Bytes // from the weight's first byte
	// IsShared marks values of the whole weight. Other sections are divided evenly among the tiles.
	IsShared bool
}
