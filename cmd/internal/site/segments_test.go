// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bytes"
	"testing"
)

func TestMergeSegments(t *testing.T) {
	const preamble, other = "\x00asm\x01\x00\x00\x00", "\x00\x02\x01n"
	module := preamble + "\x0b\x0e\x02" + "\x00\x41\x05\x0b\x02cd" + "\x00\x41\x01\x0b\x01a" + other
	want := preamble + "\x0b\x0d\x01" + "\x00\x41\x00\x0b\x07\x00a\x00\x00\x00cd" + other
	if got, err := mergeSegments([]byte(module)); err != nil || !bytes.Equal(got, []byte(want)) {
		t.Errorf("got %q, %v; want %q", got, err, want)
	}
	for _, damaged := range []string{module[:len(module)-6], preamble + "\x0b\x04\x01\x01\x01a"} {
		if _, err := mergeSegments([]byte(damaged)); err == nil {
			t.Errorf("%q was accepted", damaged)
		}
	}
}
