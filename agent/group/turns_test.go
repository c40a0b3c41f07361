// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"errors"
	"path/filepath"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/rowtest"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/model/tensor"
)

// unproven is a device whose engine does not guarantee batch invariance.
type unproven struct{ engine.Session }

func (u unproven) Device() engine.Device {
	d := u.Session.Device()
	d.AnyRows = false
	return d
}

// An idle member holds only the constants of its runs on the device, and its open runs continue after Resume.
func TestMembersTakeTurns(t *testing.T) {
	for _, aside := range []bool{false, true} {
		w := newWorld(t, 2, func(_ int, c *group.Config) {
			c.Stage.Session, c.Stage.Turns, c.Stage.Aside, c.Heads = card(t)(), true, aside, aside
		})
		want, runs := w.request(128, 3)
		for range 2 {
			got, err := w.forward(runs, nil, group.NewLocal(w.members...), 2, 1)
			w.same("by turns", want, got, err)
			for i, m := range w.members {
				active, _, _ := m.Session().Account()
				if err := m.Yield(t.Context()); err != nil {
					t.Fatal(err)
				}
				if idle, _, _ := m.Session().Account(); idle > m.Memory()/10 {
					t.Errorf("member %d uses %v while idle, and %v while active", i, idle, active)
				}
				if took, err := m.Resume(t.Context(), 0); err != nil || took == 0 {
					t.Fatalf("member %d resumed in %v: %v", i, took, err)
				}
			}
		}
	}
}

func TestIdleMembersHoldTheirWeightsOnce(t *testing.T) {
	measureIdleRAM := func(pool *stage.RAMPool) (used, weights tensor.Bytes) {
		gpus := twoGPUs(t, tensor.GiB)
		w := newWorld(t, 2, func(i int, c *group.Config) {
			c.Stage.Session, c.Stage.Turns, c.Stage.Aside, c.Stage.RAMPool = gpus[i], true, true, pool
		})
		want, runs := w.request(128, 3)
		for _, m := range w.members {
			must(t, m.Yield(t.Context()))
		}
		used, weights = usedRAM(gpus[0]), w.members[1].Stage().Aside()
		for _, m := range w.members {
			_, err := m.Resume(t.Context(), 0)
			must(t, err)
		}
		got, err := w.forward(runs, nil, group.NewLocal(w.members...), 2, 1)
		w.same("after the swap", want, got, err)
		return used, weights
	}
	twice, weights := measureIdleRAM(nil)
	if once, _ := measureIdleRAM(&stage.RAMPool{}); weights == 0 || once != twice-weights {
		t.Errorf("two idle members use %v of RAM, and %v with a copy of %v each", once, twice, weights)
	}
}

// The second model takes the device for its load only if the batch-invariance check has no cached result.
func TestSecondModelLoadsWithoutTheDevice(t *testing.T) {
	demo := stagetest.Demo(t, filepath.Join("..", ".."))
	session, results := unproven{card(t)()}, &rowtest.Results{}
	for _, wantTakes := range []int{1, 0} {
		takes := 0
		before, _, _ := session.Account()
		w := newWorldOf(t, demo, 1, func(_ int, c *group.Config) {
			c.Stage.Session, c.Stage.Turns, c.Alike, c.Checked = session, true, []float64{1, 1}, results
			c.Stage.TakeDevice = func() error { takes++; return nil }
		})
		m := w.members[0]
		if after, _, _ := session.Account(); takes != wantTakes || m.Stage().Idle() != (takes == 0) || takes == 0 && after != before {
			t.Fatalf("the load took the device %d times, want %d, and %v of its memory", takes, wantTakes, after-before)
		}
		want, runs := w.request(128, 5)
		if _, err := m.Resume(t.Context(), 0); err != nil {
			t.Fatal(err)
		}
		got, err := w.forward(runs, nil, group.NewLocal(m), 1)
		w.same("after the load", want, got, err)
	}
}

// The second model's shards load their weights into RAM, once for both, while the first model keeps the GPUs.
func TestShardsOfASecondModelLoadWithoutTheDevices(t *testing.T) {
	gpus, pool := twoGPUs(t, tensor.GiB), &stage.RAMPool{}
	w := newShardedWorld(t, "wan/flf2v", smallVideo(), []float64{1, 1}, func(c *group.Config) {
		offloadAll(gpus, pool, true)(c)
		c.Stage.Tiers[0].Blocks, c.Stage.Fit, c.Stage.Turns, c.Stage.Aside = 1, offload.Fallback, true, true
		c.Stage.TakeDevice = func() error { return errors.New("the load has taken the device") }
	})
	for i, m := range w.members {
		if used, _, _ := gpus[i].Account(); used != 0 {
			t.Errorf("member %d uses %v of its GPU before its turn", i, used)
		}
		_, err := m.Resume(t.Context(), 0)
		must(t, err)
	}
	w.expectOneDevicesOutput("after the swap")
}
