// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sentencepiece

import (
	"maps"
	"testing"
)

// The class tests in a real ComfyUI compare the tokens with those of the original tokeniser.
func TestSerialise(t *testing.T) {
	values := map[string]any{
		"tokenizer.ggml.model": "t5", "tokenizer.ggml.tokens": []string{"a"}, "tokenizer.ggml.scores": []float32{-2},
		"tokenizer.ggml.token_type": []int32{typeByte}, "tokenizer.ggml.add_space_prefix": false,
	}
	const want = "\x0a\x0a\x0a\x01a\x15\x00\x00\x00\xc0\x18\x06" + "\x12\x03\x98\x02\x01" + "\x1a\x04\x12\x00\x18\x00"
	if got, err := serialise(values); err != nil || string(got) != want {
		t.Errorf("got %q, %v, want %q", got, err, want)
	}
	for key, value := range map[string]any{"model": "gpt2", "tokens": 3, "scores": []float32{}, "token_type": []int32{7}} {
		bad := maps.Clone(values)
		bad["tokenizer.ggml."+key] = value
		if _, err := serialise(bad); err == nil {
			t.Errorf("%s = %v is accepted", key, value)
		}
	}
}
