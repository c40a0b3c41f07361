// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import "testing"

// With the rate that a plan says it needs, its members do not wait; with less they do.
func TestNeededRate(t *testing.T) {
	m := fluxModel()
	m.Heads, m.Tokens, m.Runs = 24, 4608, m.Runs[1:]
	block := &m.Runs[0].Block
	block.Query, block.KeyValue = m.Runs[0].Boundary, 2*m.Runs[0].Boundary
	m.Runs[0].Count = 100 // so that the first one, which nothing hides, counts little
	for _, by := range []Exchange{ExchangeRows, ExchangeHeads} {
		place := func(rate float64) (needs, seconds float64) {
			t.Helper()
			node := fluxCluster(1, 1, 2)[0]
			node.Member, node.Link, node.Devices[0].Allocatable = true, Link{BytesPerSecond: rate}, 1e11
			other := node
			other.ID = "other"
			p, err := Place(Problem{Model: m, Nodes: []Node{node, other}, Constraints: Constraints{Split: SplitTokens, Exchange: by}}, Options{SkipLosses: true})
			if err != nil {
				t.Fatal(err)
			}
			return p.Stages[0].ExchangeLink.RequiredRate, p.Stages[0].Compute
		}
		_, free := place(1e11)
		needs, _ := place(1.5e8) // where heads are dealt evenly
		if _, seconds := place(needs); seconds > 1.01*free {
			t.Errorf("%s: %.4g s at %.3g bytes a second, %.4g s on a free link", by, seconds, needs, free)
		}
		if _, seconds := place(needs / 2); seconds < 1.02*free {
			t.Errorf("%s: %.4g s at half of %.3g bytes a second, %.4g s on a free link", by, seconds, needs, free)
		}
	}
}
