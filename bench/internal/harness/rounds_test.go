// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package harness

import (
	"context"
	"strings"
	"testing"
	"time"
)

func TestAlternate(t *testing.T) {
	var order strings.Builder
	turn := func(name string, d time.Duration) Side {
		return func(context.Context) (time.Duration, error) {
			order.WriteString(name)
			return d, nil
		}
	}
	times, err := Alternate(t.Context(), 3, turn("a", 2), turn("b", 3))
	if err != nil {
		t.Fatal(err)
	}
	if got, want := order.String(), "baabbaab"; got != want {
		t.Errorf("order %s, want %s: first to warm, then by turns", got, want)
	}
	if got := MedianRatio(times[0], times[1]); len(times[0]) != 3 || got != 1.5 {
		t.Errorf("%d rounds, a is %g times as fast; want 3 and 1.5", len(times[0]), got)
	}
}
