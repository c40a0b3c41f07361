// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/test/support/cluster"
)

// TestDealHasAll: thirty seeds, wherever they begin, have every phase and every
// fault, and enough of them have every fault in every phase.
func TestDealHasAll(t *testing.T) {
	all := faults()
	for _, from := range []uint64{1, 14, 271} {
		phasesHit, faultsHit, both := map[phase]bool{}, map[*fault]bool{}, map[string]bool{}
		for i := range uint64(len(all) * len(phases())) {
			d := deal(from+i, all)
			if i < 30 {
				phasesHit[d.phase], faultsHit[d.fault] = true, true
			}
			both[d.fault.name+string(d.phase)+map[bool]string{true: " of the coordinator"}[d.fault.coordinator]] = true
		}
		if len(phasesHit) != len(phases()) || len(faultsHit) != len(all) || len(both) != len(all)*len(phases()) {
			t.Errorf("from seed %d: 30 seeds have %d phases and %d faults, and there are %d pairs of both", from, len(phasesHit), len(faultsHit), len(both))
		}
	}
	if a, b := deal(17, all), deal(17, all); a != b {
		t.Errorf("a seed is dealt as %v and as %v", a.hold, b.hold)
	}
}

func TestGroupBySetup(t *testing.T) {
	var got [][]uint64
	for _, series := range groupBySetup(23, 30, setups(1), func(seed uint64) bool { return seed == 26 }) {
		var seeds []uint64
		for _, trial := range series {
			seeds = append(seeds, trial.seed)
		}
		got = append(got, seeds)
	}
	if want := [][]uint64{{23, 24}, {25, 27, 28}, {29, 30}}; !slices.EqualFunc(got, want, slices.Equal) {
		t.Errorf("series %v, want %v", got, want)
	}
}

// TestJournalGoesOn: what a build has passed is not tried again, what it failed is,
// and another build begins again.
func TestJournalGoesOn(t *testing.T) {
	dir, binary := t.TempDir(), "/proc/self/exe"
	j, err := openJournal(dir, binary, false)
	if err != nil {
		t.Fatal(err)
	}
	for seed, wrong := range map[uint64][]string{1: nil, 2: {"late"}} {
		if err := j.add(&record{Seed: seed, Wrong: wrong}); err != nil {
			t.Fatal(err)
		}
	}
	if j, err = openJournal(dir, binary, false); err != nil {
		t.Fatal(err)
	}
	if !j.passed(1) || j.passed(2) || j.passed(3) {
		t.Errorf("seed 1 passed %v, the failed one %v, a new one %v", j.passed(1), j.passed(2), j.passed(3))
	}
	if j, err = openJournal(dir, "/bin/sh", false); err != nil || j.passed(1) {
		t.Errorf("what another build passed counts (%v)", err)
	}
}

// TestSummary: a missed phase and a wrong seed are failures by name.
func TestSummary(t *testing.T) {
	j := &journal{dir: "logs", known: map[uint64]*record{}}
	for seed := uint64(1); seed <= 30; seed++ {
		j.known[seed] = &record{Seed: seed, Fault: "SIGKILL", Phase: phases()[seed%5]}
	}
	var out strings.Builder
	missed := phases()[5]
	if err := j.summary(&out, 1, 30); err == nil || !strings.Contains(err.Error(), string(missed)) {
		t.Errorf("the phase %q was never hit, and the summary says %v", missed, err)
	}
	j.known[7].Phase = missed
	if err := j.summary(&out, 1, 30); err != nil {
		t.Errorf("all phases were hit and nothing was wrong: %v", err)
	}
	j.known[8].wrong("late")
	seen := new(story)
	seen.say("loading on anvil")
	seen.say(faultEnded)
	seen.say("ready")
	seen.turn("node anvil left")
	j.known[8].Seen = seen.brief()
	if err := j.summary(&out, 1, 30); err == nil || !strings.Contains(err.Error(), "seeds 8;") {
		t.Errorf("seed 8 failed, and the summary says %v", err)
	}
	if end := "WRONG: late\n    before   loading on anvil\n    node anvil left\n"; !strings.HasSuffix(out.String(), end) {
		t.Errorf("the summary does not end with what was seen:\n%s", &out)
	}
}

func TestSpan(t *testing.T) {
	for text, want := range map[string][2]uint64{"17": {17, 17}, "1-300": {1, 300}, "0": {}, "3-2": {}, "": {}, "1-": {}, "a": {}} {
		from, to, err := span(text)
		if [2]uint64{from, to} != want || (err == nil) != (want[0] > 0) {
			t.Errorf("%q: %d to %d, %v", text, from, to, err)
		}
	}
}

// The seeds of `make test-chaos` are one cycle. It has every setup, and short and long outages
// in each setup that has its own faults. Two cycles have each of these faults in both lengths.
func TestOneCycleCoversEverySetup(t *testing.T) {
	const cycle = 37
	all, kinds := setups(190e6), faults()
	type kind struct {
		setup *setup
		fault *fault
		short bool
	}
	seen := map[kind]bool{}
	for seed := uint64(1); seed <= 2*cycle; seed++ {
		d := trialOf(seed, all, kinds)
		if seen[kind{d.setup, d.fault, d.short}] = true; seed <= cycle {
			seen[kind{d.setup, nil, d.short}] = true
		}
	}
	for _, s := range all {
		if !seen[kind{s, nil, false}] || s.faults != nil && !seen[kind{s, nil, true}] {
			t.Errorf("setup %q lacks a long or a short outage in the first cycle", s.name)
		}
		for _, f := range s.faults {
			if !seen[kind{s, f, false}] || !seen[kind{s, f, true}] {
				t.Errorf("setup %q lacks a long or a short %s in two cycles", s.name, f.name)
			}
		}
	}
	if last, next := trialOf(cycle, all, kinds), trialOf(cycle+1, all, kinds); last.setup != all[len(all)-1] || next.setup != all[0] {
		t.Errorf("seeds %d and %d are %v and %v, want the end of a cycle between them", cycle, cycle+1, last, next)
	}
}

func TestDegraded(t *testing.T) {
	parse := func(text string) *cluster.Deployment {
		d := &cluster.Deployment{State: "ready"}
		if err := json.Unmarshal([]byte("{"+text+"}"), d); err != nil {
			t.Fatal(err)
		}
		return d
	}
	const plan = `"plan":[{"node":"a","blocks":4},{"node":"b","blocks":5}]`
	const swapped = `"plan":[{"node":"b","blocks":4},{"node":"a","blocks":5}]`
	for _, c := range []struct {
		now   string
		exact bool
		want  string // part of the answer; empty: it is healthy
	}{
		{plan, true, ""},
		{swapped, false, ""},
		{swapped, true, "the original one"},
		{`"plan":[{"node":"a","blocks":9}]`, false, "the original one"},
		{`"plan":[{"node":"a","blocks":4,"tiers":[{"tier":"ram","blocks":1}]},{"node":"b","blocks":5}]`, true, "0-0:ram"},
		{plan + `,"quarantines":[{"node_name":"c","reason":"no answer"}]`, true, "node c is excluded"},
		{plan + `,"former":{"text":"it returns"}`, true, "it returns"},
		{plan + `,"state":"loading"`, true, "loading"},
	} {
		if got := degraded(parse(c.now), parse(plan), c.exact); !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%s: got %q, want %q", c.now, got, c.want)
		}
	}
}
