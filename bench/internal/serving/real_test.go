// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serving

import (
	"testing"

	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/tensor"
)

// TestRealHasFluxDevsTensors: 780, as published.
func TestRealHasFluxDevsTensors(t *testing.T) {
	m := synthetic.FluxGraph(synthetic.BlockHidden, synthetic.BlockHeads, 19, 38)
	if n := len(weights.Entries(m, func(string) tensor.DType { return tensor.F8E4M3 })); n != realTensors {
		t.Errorf("%d tensors, want %d", n, realTensors)
	}
}
