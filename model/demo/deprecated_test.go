// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package demo

import (
	"slices"
	"testing"
)

func TestDeprecatedList(t *testing.T) {
	v := &Vocabulary{words: []string{"red", "circle"}}
	v.List()[0] = "changed"
	if got := v.List(); !slices.Equal(got, []string{"red", "circle"}) {
		t.Errorf("got %v", got)
	}
}
