// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package native

import "testing"

func TestCopyOntoItselfIsSkipped(t *testing.T) {
	defer func() {
		if recover() != nil {
			t.Error("the view was copied onto itself")
		}
	}()
	memory := make([]byte, 1) // too short, so that a copy panics
	data := func(*frame) []byte { return memory }
	(&program{}).copyView([]int64{1, 4, 8}, []int64{48, 8, 1}, []int64{32, 8, 1}, 4, data, data)(&frame{})
}
