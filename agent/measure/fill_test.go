// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package measure

import (
	"bytes"
	"testing"

	"github.com/distorch/distorch/model/tensor"
)

func TestFillWritesEveryElement(t *testing.T) {
	for _, elements := range []int{0, 1, 3, 1001} {
		got := make([]byte, 2*elements)
		if fill(got, tensor.BF16); !bytes.Equal(got, bytes.Repeat([]byte{0x80, 0x3d}, elements)) {
			t.Errorf("%d elements: got %x", elements, got)
		}
	}
}
