// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package needs

import (
	"bytes"
	"slices"
	"strings"
	"testing"
)

func TestEmbeddings(t *testing.T) {
	for text, want := range map[string][]string{
		"a cat":                                 nil,
		"embedding:":                            nil,
		"a cat, embedding:soft, sharp":          {"soft"},
		"(embedding:soft:1.2) embedding:b.pt\n": {"soft", "b.pt"},
		`embedding:styles\ink<lora:x>`:          {"styles/ink"},
		`embedding: ink_\(v2\)`:                 {"ink_(v2)"},
	} {
		if got := Embeddings(text); !slices.Equal(got, want) {
			t.Errorf("Embeddings(%q) = %q, want %q", text, got, want)
		}
	}
}

func TestKeyDependsOnInputsAndEmbeddingsOnly(t *testing.T) {
	const graph = `{"1": {"class_type": "A", "inputs": {"seed": 1, "text": "a cat", "clip": ["2", 0]}}, "2": {"class_type": "B", "inputs": {}}}`
	key := func(graph string) string {
		var b bytes.Buffer
		WriteKey(&b, []byte(graph))
		return b.String()
	}
	for _, c := range []struct {
		old, new string
		isEqual  bool
	}{
		{`"seed": 1`, `"seed": 2`, true},
		{"a cat", "an embedding of a dog", true},
		{"a cat", "a cat embedding:soft", false},
		{`"seed": 1`, `"seed": 1, "mirror": true`, false},
		{`"inputs": {}`, `"inputs": {"seed": 1}`, false},
	} {
		if isEqual := key(strings.Replace(graph, c.old, c.new, 1)) == key(graph); isEqual != c.isEqual {
			t.Errorf("with %s: the key is equal: %v, want %v", c.new, isEqual, c.isEqual)
		}
	}
}
