// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"strings"
	"testing"
)

// TestCalled: another node does not choose where its files are kept, nor names that some
// system refuses.
func TestCalled(t *testing.T) {
	for told, want := range map[string]string{
		"flux1-dev (fp8).safetensors":      "flux1-dev (fp8).safetensors",
		"模型.gguf":                          "模型.gguf",
		"a:b?.safetensors":                 "a_b_.safetensors",
		"../../a.safetensors":              "_.._a.safetensors",
		`..\a.safetensors`:                 "_a.safetensors",
		"a\n\x00.sft":                      "a__.sft",
		".safetensors":                     "_.safetensors",
		"NUL.v2.safetensors":               "_NUL.v2.safetensors",
		"con.gguf":                         "_con.gguf",
		"console.gguf":                     "console.gguf",
		strings.Repeat("é", 150) + ".gguf": strings.Repeat("é", 100) + ".gguf",
		"x/a-00001-of-00002.gguf a-00002-of-00002.gguf":   "",
		"x/a-00001-of-00002.gguf x/a-00002-of-00002.gguf": "x_a-00001-of-00002.gguf x_a-00002-of-00002.gguf",
		"a-00002-of-00002.gguf":                           "",
		"pieces.json":                                     "",
		"..":                                              "",
		"":                                                "",
	} {
		names := []string{told}
		if strings.Contains(told, "-of-") {
			names = strings.Fields(told)
		}
		got, err := safeNames(names)
		if (err != nil) != (want == "") || err == nil && strings.Join(got, " ") != want {
			t.Errorf("%.60q is kept as %q, %v; want %q", told, got, err, want)
		}
	}
	if _, err := safeNames(nil); err == nil {
		t.Error("no files are a checkpoint")
	}
}
