// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import "testing"

func TestDeprecatedPerStep(t *testing.T) {
	for name, want := range map[string]bool{"x": true, "timestep": true, LoRAStrength: true, "context": false} {
		if got := PerStep(name); got != want {
			t.Errorf("PerStep(%q) = %t", name, got)
		}
	}
}

func TestDeprecatedInputLayout(t *testing.T) {
	l := InputLayout(&Program{Inputs: []Tensor{{Bytes: 4}, {Bytes: 100}}})
	if len(l.Values) != 2 || l.Values[1].Place.Offset != 64 || l.Bytes != 192 {
		t.Errorf("got %+v, want values at 0 and 64 in 192 bytes", l)
	}
}
