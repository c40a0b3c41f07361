// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"slices"

	"github.com/distorch/distorch/placement"
)

// The parts of a question's budget, in the units of [placement.Budget]. The example cluster of eight hosts needs up to
// a third of questionWork.
const (
	questionWork = 200_000_000      // For the plan and the verdict.
	explainWork  = 3 * questionWork // An explanation takes dozens of further searches.
	changeWork   = questionWork / 4 // For each what-if change.
)

// NewBudget returns the budget for one question with these options.
func NewBudget(o Options) *placement.Budget {
	units := questionWork + changeWork*int64(len(o.Changes))
	if o.Explain {
		units += explainWork
	}
	return placement.NewBudget(units, o.Canceled)
}

// The parts of an answer that its budget can cut short.
const (
	IncompletePlan        = "plan"        // A faster plan may exist.
	IncompleteComparisons = "comparisons" // Other plans may be faster than reported, or are left out.
)

// DescribeIncomplete returns the sentences about the parts that a budget has cut short, or "" if there are none.
func DescribeIncomplete(parts []string) string {
	const (
		cause = "The search reached its work limit, so "
		fix   = " Plan for fewer machines to get a full search."
	)
	switch {
	case slices.Contains(parts, IncompletePlan):
		return cause + "a faster plan may exist." + fix
	case len(parts) > 0:
		return cause + "some comparisons are missing or may understate a speed." + fix
	}
	return ""
}
