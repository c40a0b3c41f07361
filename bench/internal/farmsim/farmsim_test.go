// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farmsim

import (
	"strings"
	"testing"
)

func TestSmallCasesMeetTheirTargets(t *testing.T) {
	for _, c := range Cases() {
		if !strings.HasPrefix(c.Name, "home") {
			continue
		}
		t.Run(c.Name, func(t *testing.T) {
			got, err := c.Run()
			if err != nil {
				t.Fatal(err)
			}
			if ratio := got.Learned / got.Baseline; ratio > c.Target {
				t.Errorf("%s is %.3f of the baseline's, want at most %g", c.Measure, ratio, c.Target)
			}
			if got.Error90 > 0.4 || got.InRange < 0.75 {
				t.Errorf("expected ends: 90th percentile of the error %.2f, %.2f in range", got.Error90, got.InRange)
			}
			if again, _ := c.Run(); again != got {
				t.Errorf("the same seeds gave %+v and then %+v", got, again)
			}
		})
	}
}
