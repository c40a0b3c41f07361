// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"
	"strconv"
	"strings"
)

// Rows returns the weight that consists of n rows of w, starting at row first. RowsOf parses its name.
func (w Weight) Rows(first, n int64) Weight {
	if n < w.Shape[0] {
		w.Name, w.Shape = fmt.Sprintf("%s[%d+%d]", w.Name, first, n), w.Shape.Clone()
		w.Shape[0] = n
	}
	return w
}

// RowsOf parses a weight name of the form "NAME[FIRST+N]", which stands for n rows of another weight,
// starting at row first. NAME may have this form too. For any other name it returns the name itself, and
// isPart is false.
func RowsOf(name string) (whole string, first, n int64, isPart bool) {
	open := strings.LastIndexByte(name, '[')
	if open < 0 || !strings.HasSuffix(name, "]") {
		return name, 0, 0, false
	}
	a, b, _ := strings.Cut(name[open+1:len(name)-1], "+")
	first, errFirst := strconv.ParseInt(a, 10, 64)
	n, errCount := strconv.ParseInt(b, 10, 64)
	if errFirst != nil || errCount != nil || first < 0 || n < 0 {
		return name, 0, 0, false
	}
	whole, offset, _, _ := RowsOf(name[:open])
	return whole, offset + first, n, true
}

// WholeWeight returns a weight's name without its range of rows, as a checkpoint knows it.
func WholeWeight(name string) string {
	whole, _, _, _ := RowsOf(name)
	return whole
}
