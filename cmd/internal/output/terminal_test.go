// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package output

import (
	"io"
	"slices"
	"strings"
	"testing"
)

const (
	hostile = "a\x1b]0;title\a\x1b[2J\u009b2J\u202eb\rc"
	cleaned = "a?]0;title??[2J?2J?b"
)

func TestFilterCleansTextHoweverItIsSplit(t *testing.T) {
	const text, want = hostile + "\tgrün 猫 🙂\x9b\r\n", cleaned + "c\tgrün 猫 🙂\ufffd\n"
	for size := 1; size <= len(text); size++ {
		var got strings.Builder
		w := Filter(&got)
		for part := range slices.Chunk([]byte(text), size) {
			if n, err := w.Write(part); n != len(part) || err != nil {
				t.Fatalf("wrote %d of %d bytes: %v", n, len(part), err)
			}
		}
		if got.String() != want {
			t.Errorf("in parts of %d bytes: %q, want %q", size, got.String(), want)
		}
	}
}

func TestUnfilteredWritersCleanTheirText(t *testing.T) {
	for name, write := range map[string]func(io.Writer){
		"line":   func(w io.Writer) { NewProgress(w).Line("%s", hostile) },
		"label":  func(w io.Writer) { NewProgress(w).Step(hostile, 1, 1, "") },
		"note":   func(w io.Writer) { NewProgress(w).Step("copying", 1, 1, hostile) },
		"screen": func(w io.Writer) { _ = NewScreen(w).Show(hostile + "\n") },
	} {
		var got strings.Builder
		if write(Filter(&got)); !strings.Contains(got.String(), cleaned) {
			t.Errorf("%s: %q, want %q in it", name, got.String(), cleaned)
		}
	}
}
