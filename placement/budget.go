// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

// Budget limits the work of all searches whose problems share it, and can cancel them. It counts work instead of
// time, so equal inputs give equal plans on every machine. One unit is about one step of an inner loop.
//
// A spent budget ends only the heuristics that improve a plan on more than five nodes. It never decides whether a
// model fits, and certificates stay valid. A nil budget has no limit. A budget is not safe for concurrent use.
type Budget struct {
	limit    int64
	spent    int64
	cuts     int
	canceled func() error
	err      error
}

// NewBudget returns a budget of some units of work. canceled may be nil. It is called often, and its first error ends
// all searches.
func NewBudget(units int64, canceled func() error) *Budget {
	return &Budget{limit: units, canceled: canceled}
}

// Err returns the error that has canceled the searches, or nil.
func (b *Budget) Err() error {
	if b == nil {
		return nil
	}
	if b.err == nil && b.canceled != nil {
		b.err = b.canceled()
	}
	return b.err
}

// Truncations returns how many searches have ended early or were left out because the budget was spent.
func (b *Budget) Truncations() int {
	if b == nil {
		return 0
	}
	return b.cuts
}

// Spent returns the units of work so far. It can exceed the limit, because every search still finds a plan.
func (b *Budget) Spent() int64 {
	if b == nil {
		return 0
	}
	return b.spent
}

// The units of work of operations that cost more than one step of an inner loop.
const (
	linkWork  = 4    // Pricing the link between two nodes.
	stageWork = 16   // Pricing one stage.
	groupWork = 2000 // Balancing one sequence-parallel group.
)

func (b *Budget) spend(units int) {
	if b != nil {
		b.spent += int64(units)
	}
}

// MayImprove reports whether an optional search over some nodes may begin or continue. If not, it counts a cut.
func (b *Budget) MayImprove(nodes int) bool {
	if b.Err() != nil {
		return false
	}
	if b == nil || nodes <= fewOrders || b.spent < b.limit {
		return true
	}
	b.cuts++
	return false
}
