// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import "testing"

func TestInfoNamesTheDTypeOfBF16Products(t *testing.T) {
	for arithmetic, want := range map[string]string{"flash": "", "efficient/via-f16": "f16", "math/via-f32": "f32"} {
		var w worker
		w.hello.Devices = []helloDevice{{ID: "cuda:0", Kind: "cuda", DTypes: map[string]string{"F16": "efficient", "BF16": arithmetic}}}
		if got := w.info().Devices[0].BF16Via; got != want {
			t.Errorf("%s: got %q, want %q", arithmetic, got, want)
		}
	}
}
