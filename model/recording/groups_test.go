// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import "testing"

func TestGroupOfNumberedNames(t *testing.T) {
	for name, want := range map[string]string{
		"blocks.3.ffn.0.weight":                                 "blocks.3",
		"down_blocks.1.12.channelwise.0.weight":                 "down_blocks.1.12",
		"input_blocks.4.1.transformer_blocks.2.ff.net.2.weight": "input_blocks.4.1.transformer_blocks.2",
	} {
		if got, isNumbered := groupOf(name); got != want || !isNumbered {
			t.Errorf("%s is in %s, want %s", name, got, want)
		}
	}
}
