// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package peers

import (
	"math"
	"testing"
)

func TestRelative(t *testing.T) {
	if got := relative([]float32{1, 2}, []float32{1, 4}); got != 0.5 {
		t.Errorf("got %g, want 0.5", got)
	}
	if got := relative([]float32{float32(math.NaN())}, []float32{1}); !math.IsInf(got, 1) {
		t.Errorf("a NaN gives %g, want +Inf", got)
	}
}
