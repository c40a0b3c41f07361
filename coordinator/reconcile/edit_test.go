// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/recordedtest"
)

// edit writes the next generation of an idle cache entry, and claims it afterwards, as a client's
// request does. It fails the test if the entry is unloaded in between.
func (c *cluster) edit(t *testing.T, name string, change func(*Spec)) {
	t.Helper()
	c.again(name)
	change(&c.snapshot.Specs[slices.IndexFunc(c.snapshot.Specs, func(s Spec) bool { return s.Name == name })])
	effects := c.step(t)
	c.claim(name)
	for _, e := range append(effects, c.step(t)...) {
		if e.Deployment == name && e.Cause == event.CauseUnloaded {
			t.Errorf("%s is unloaded: %s", name, e.Why)
		}
	}
	c.room(t)
}

func TestEditedEntryKeepsItsWeights(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ before, after, want string }{
		"resident":                 {"a", "", "a=gpu"},
		"in RAM":                   {"a free", "", "a=gpu"},
		"in RAM, and it must wait": {"a +b", "-b", "a=gpu b=ram"},
	} {
		t.Run(name, func(t *testing.T) {
			cl := newCluster()
			cl.cacheNode("o", holdsTwo, holdsOne)
			cl.play(t, c.before)
			if c.after == "" {
				speed(cl.cacheNode("n", holdsTwo, holdsOne), 1.2) // a new placement would prefer it
			}
			cl.edit(t, "a", func(s *Spec) { s.Workload.Dims = words(1280) })
			if p := cl.plan("a"); p.isWaiting() != (c.after != "") || p.isWaiting() && p.evictedToRAM() == nil {
				t.Fatalf("the eviction is %+v", p.Eviction)
			}
			cl.play(t, c.after)
			if p := cl.plan("a"); cl.locations() != c.want || cutOf(p) != "o" || p.Forecast.Load != 0 || p.Resumes != 0 {
				t.Errorf("%s, a on %q with %v s of loading, resuming epoch %d", cl.locations(), cutOf(p), p.Forecast.Load, p.Resumes)
			}
		})
	}
}

func TestEditedEntryIsUnloadedIfItsNodeRestarted(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.cacheNode("n", holdsTwo, holdsOne)
	c.play(t, "a")
	c.again("a")
	if c.play(t, "restart:n"); c.locations() != "a=unloaded" {
		t.Error(c.locations())
	}
}

// A ControlNet adds blocks. The model stays unless its GPU is too small for them.
func TestRecordedEntryStaysWithMoreBlocks(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		memory uint64
		beside bool // an idle entry fills the rest of the GPU
		want   string
	}{
		"free memory":               {memory: 40e9, want: "o"},
		"the memory of an idle one": {memory: 30e9, beside: true, want: "o"},
		"too little memory":         {memory: 16e9, want: "n"},
	} {
		t.Run(name, func(t *testing.T) {
			cl := newCluster()
			cl.torchNode("o", 4e9, c.memory)
			for _, name := range []string{"r", "idle"} {
				if s := recordedSpec(t); name == "r" || c.beside {
					s.Name, s.Cache = name, &CacheUse{}
					cl.deploy(s)
					cl.play(t, name)
				}
			}
			cl.torchNode("n", 4e9, 40e9)
			cl.edit(t, "r", func(s *Spec) { s.Recorded = recordedChain(t, tensor.BF16, slices.Repeat([]int{16384}, 37)) })
			if p := cl.plan("r"); cutOf(p) != c.want || p.Stages[0].Blocks != 36 {
				t.Errorf("on %q, want %q: %s", cutOf(p), c.want, p.Infeasible)
			}
		})
	}
}

func TestSplitPointsFollowTheirWeightsIntoAnotherTable(t *testing.T) {
	t.Parallel()
	plain := recordedtest.Chain{File: strings.Repeat("a", 64), Rows: 4}
	controlled := plain
	controlled.Control = strings.Repeat("c", 64)
	for name, c := range map[string]struct {
		from, to recordedtest.Chain
		firsts   []int
		want     string
	}{
		"added":        {plain, controlled, []int{0, 2, 5}, "0+5 5+6 11+1"},
		"removed":      {controlled, plain, []int{0, 4, 9}, "0+2 2+2 4+2"},
		"two replicas": {plain, controlled, []int{0, 3, 0}, "0+7 7+5 0+12"},
	} {
		from, to := c.from.Table(t), c.to.Table(t)
		in := &inputs{keep: &Plan{Graph: from.Digest(), Recorded: &Recorded{Blocks: from.Encode()}}, model: &Model{Graph: to.Model(), Digest: to.Digest()}}
		for _, first := range c.firsts {
			in.keep.Stages = append(in.keep.Stages, Stage{First: first})
		}
		var got []string
		for _, s := range in.keptStages() {
			got = append(got, fmt.Sprint(s.First, "+", s.Blocks))
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("%s: %v, want %s", name, got, c.want)
		}
	}
}
