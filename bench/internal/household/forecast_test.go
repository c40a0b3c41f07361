// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package household

import "testing"

func TestHouseholdForecasts(t *testing.T) {
	one := replicaTimes{diffusion: []float64{2}, vae: []float64{1}, comfyUI: 12}
	withHalfSpeed := replicaTimes{diffusion: []float64{2, 4}, vae: []float64{1, 2}, comfyUI: 12}
	for name, c := range map[string]struct {
		forecast householdForecast
		one, two float64
	}{
		"batch":   {batchForecast(4), 12 + 3*8 + 4, 12 + 3*6 + 3},
		"tiles":   {tilesForecast(), 12 + 16, 12 + 11},
		"windows": {windowsForecast(), 12 + 2*12, 12 + 2*8},
	} {
		if a, b := c.forecast.seconds(one), c.forecast.seconds(withHalfSpeed); a != c.one || b != c.two {
			t.Errorf("%s: %v s with one agent and %v s with two, want %v s and %v s", name, a, b, c.one, c.two)
		}
	}
}
