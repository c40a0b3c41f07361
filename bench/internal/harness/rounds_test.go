// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/bench/weights"
	"github.com/distorch/distorch/model/tensor"
)

// TestRealHasFluxDevsTensors: 780, as published.
func TestRealHasFluxDevsTensors(t *testing.T) {
	m := modelOf(blockHidden, blockHeads, 19, 38)
	if n := len(weights.Entries(m, func(string) tensor.DType { return tensor.F8E4M3 })); n != realTensors {
		t.Errorf("%d tensors, want %d", n, realTensors)
	}
}

func TestAlternate(t *testing.T) {
	var order strings.Builder
	turn := func(name string, d time.Duration) side {
		return func(context.Context) (time.Duration, error) {
			order.WriteString(name)
			return d, nil
		}
	}
	times, err := alternate(t.Context(), 3, turn("a", 2), turn("b", 3))
	if err != nil {
		t.Fatal(err)
	}
	if got, want := order.String(), "baabbaab"; got != want {
		t.Errorf("order %s, want %s: first to warm, then by turns", got, want)
	}
	if got := medianRatio(times[0], times[1]); len(times[0]) != 3 || got != 1.5 {
		t.Errorf("%d rounds, a is %g times as fast; want 3 and 1.5", len(times[0]), got)
	}
}

func TestRelative(t *testing.T) {
	if got := relative([]float32{1, 2}, []float32{1, 4}); got != 0.5 {
		t.Errorf("got %g, want 0.5", got)
	}
	if got := relative([]float32{float32(math.NaN())}, []float32{1}); !math.IsInf(got, 1) {
		t.Errorf("a NaN gives %g, want +Inf", got)
	}
}
