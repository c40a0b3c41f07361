// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// K and V may be sent as int8. Each head of a row then takes a 2-byte scale and one byte per element. This
// data has its own buffer, in the same order as the window.

// minNarrowWidth is the smallest head size whose int8 form fits that buffer, which is 5/8 of the window.
const minNarrowWidth = 8

// Narrow returns the size of the int8 buffer for one block, given the size of its window.
func Narrow(window tensor.Bytes) tensor.Bytes { return graph.Aligned(window / 8 * 5) }

// Narrows reports whether an item can be sent as int8.
func (i *Item) Narrows() bool {
	return i.Wide >= minNarrowWidth && !i.Result && i.row%i.headBytes() == 0
}

// headBytes returns the size of one head of a row.
func (i *Item) headBytes() tensor.Bytes { return tensor.Bytes(i.Wide) * tensor.Bytes(i.Element) }

// Narrow converts a range of the item's rows in the window into their range in the int8 buffer.
func (i *Item) Narrow(s Stretch) Stretch {
	first, less := i.groupOffset(i.Group), tensor.Bytes(i.Wide+2)
	return Stretch{At: first/8*5 + (s.At-first)/i.headBytes()*less, Bytes: s.Bytes / i.headBytes() * less}
}
