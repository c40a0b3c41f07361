// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"testing"

	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/model/tensor"
)

func TestShardLendsMemoryOnlyBetweenRuns(t *testing.T) {
	gpus := twoGPUs(t, tensor.GiB)
	w := newShardedWorld(t, "wan/flf2v", smallVideo(), []float64{1, 1}, func(c *group.Config) { c.Stage.Session = gpus[c.Rank] })
	m := w.members[0]
	used := func() tensor.Bytes {
		n, _, _ := gpus[0].Account()
		return n
	}
	_, runs := w.requestOf(smallVideo(), 1)
	if _, err := m.Lend(t.Context(), 1); err == nil || m.Lendable() != 0 {
		t.Errorf("a member with an open run can lend %v: %v", m.Lendable(), err)
	}
	runs[0].Close()
	before, lendable := used(), m.Lendable()
	freed, err := m.Lend(t.Context(), lendable)
	must(t, err)
	if freed != lendable || freed < m.Memory() || before-used() < freed {
		t.Errorf("of %v, the member reports %v as freed, and its GPU has %v more", lendable, freed, before-used())
	}
	must(t, m.Restore(t.Context()))
	if used() != before {
		t.Errorf("the member uses %v after the loan, and %v before", used(), before)
	}
	w.expectOneDevicesOutput("after the loan")
}
