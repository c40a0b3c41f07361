// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamdemo

import (
	"slices"
	"strings"
	"testing"
)

// TestDemoObeysItsPrompt in cmd/internal/assemble tests the weights.
func TestEncode(t *testing.T) {
	want := make([]float32, Tokens*TextWidth)
	want[3], want[TextWidth+6] = 1, 1
	for _, prompt := range []string{"blue left", " LEFT\tBlue "} {
		if got, err := Encode(prompt); err != nil || !slices.Equal(got, want) {
			t.Errorf("%q: %v, %v", prompt, got, err)
		}
	}
	for _, prompt := range []string{"", "red", "red blue", "pink left", "red left up"} {
		if _, err := Encode(prompt); err == nil || !strings.Contains(err.Error(), "right, down, left, up") {
			t.Errorf("%q: %v, want an error with the vocabulary", prompt, err)
		}
	}
}
