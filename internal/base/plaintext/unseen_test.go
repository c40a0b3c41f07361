// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plaintext

import (
	"strings"
	"testing"
)

func TestUnseen(t *testing.T) {
	for text, want := range map[string]string{
		"```yaml\na: 1":             "Markdown",
		"a:\n\tb: 1":                "tab",
		"a:\u00a01":                 "no-break space",
		"a: “x”":                    "curly",
		"{\n // mine\n \"a\": 1}":   "a comment begins with #",
		`dirs: ["C:\ComfyUI"]`:      "single quotes",
		"a: 1\nb: [":                "",
		"\tfar: above\na: 1\nb:\nc": "",
	} {
		got := Unseen(text, 1+strings.Count(text, "\n"))
		if got != want && (want == "" || !strings.Contains(got, want)) {
			t.Errorf("%q: %q, want %q", text, got, want)
		}
	}
	if got := Unseen("a", 99); got != "" {
		t.Error(got)
	}
}
