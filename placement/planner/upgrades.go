// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/report"
)

// Upgrades returns the changes that would shorten a step most. Each candidate costs one search,
// and the remaining candidates are skipped once shouldStop returns true.
func (p *Placed) Upgrades(shouldStop func() bool) ([]report.Gain, error) {
	r, err := report.New(p.Problem, p.Plan, report.Options{Sensitivity: true, Place: func(v placement.Problem) (*placement.Plan, error) {
		if shouldStop() {
			return nil, placement.ErrNoNodes // the report skips a candidate that does not fit
		}
		return p.placeVariation(v)
	}})
	if err != nil {
		return nil, err
	}
	return r.Sensitivity, nil
}
