// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import "testing"

func TestQueueSeconds(t *testing.T) {
	for name, c := range map[string]struct {
		replicas      []float64
		serial, start float64
		jobs          int
		want          float64
	}{
		"one replica":                      {[]float64{10}, 1, 5, 8, 88},
		"two equal replicas":               {[]float64{10, 10}, 0, 0, 8, 40},
		"an odd job":                       {[]float64{10, 10}, 0, 0, 5, 30},
		"the first does the serial work":   {[]float64{10, 10}, 1, 0, 8, 48},
		"a replica at half speed":          {[]float64{10, 20}, 0, 0, 12, 80},
		"a late start":                     {[]float64{10, 10}, 0, 15, 8, 50},
		"a slow replica takes no last job": {[]float64{10, 100}, 0, 0, 8, 80},
		"one job cannot overlap":           {[]float64{10, 5}, 2, 0, 1, 7},
	} {
		if got := QueueSeconds(c.replicas, c.serial, c.jobs, c.start); got != c.want {
			t.Errorf("%s: %g s, want %g s", name, got, c.want)
		}
	}
}
