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

// Int8Size returns the size of the int8 buffer for one block, given the size of its window.
func Int8Size(window tensor.Bytes) tensor.Bytes { return graph.Aligned(window / 8 * 5) }

// SupportsInt8 reports whether an item can be sent as int8.
func (i *Item) SupportsInt8() bool {
	return i.HeadWidth >= minNarrowWidth && !i.Result && i.row%i.headBytes() == 0
}

// headBytes returns the size of one head of a row.
func (i *Item) headBytes() tensor.Bytes { return tensor.Bytes(i.HeadWidth) * tensor.Bytes(i.Element) }

// Int8Range converts a range of the item's rows in the window into their range in the int8 buffer.
func (i *Item) Int8Range(s ByteRange) ByteRange {
	first, less := i.groupOffset(i.Group), tensor.Bytes(i.HeadWidth+2)
	return ByteRange{At: first/8*5 + (s.At-first)/i.headBytes()*less, Bytes: s.Bytes / i.headBytes() * less}
}
