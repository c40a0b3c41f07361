// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import "testing"

func TestQueueSeconds(t *testing.T) {
	for name, c := range map[string]struct {
		replicas []float64
		jobs     int
		want     float64
	}{
		"one replica":                      {[]float64{10}, 8, 80},
		"two equal replicas":               {[]float64{10, 10}, 8, 40},
		"an odd job":                       {[]float64{10, 10}, 5, 30},
		"a replica at half speed":          {[]float64{10, 20}, 12, 80},
		"a slow replica takes no last job": {[]float64{10, 100}, 8, 80},
		"one job takes the fastest":        {[]float64{10, 5}, 1, 5},
	} {
		if got := QueueSeconds(c.replicas, c.jobs); got != c.want {
			t.Errorf("%s: %g s, want %g s", name, got, c.want)
		}
	}
}
