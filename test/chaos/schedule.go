// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"fmt"
	"math/rand/v2"
	"time"
)

// phase is what a cluster does when a fault hits it.
type phase string

// The phases that every fault is tried in.
const (
	beforeLoad  phase = "before load"
	loading     phase = "while loading"
	midHop      phase = "mid-hop"
	midStep     phase = "mid-step"
	between     phase = "between steps"
	failingOver phase = "during a failover"
)

func phases() []phase { return []phase{midStep, beforeLoad, midHop, between, failingOver, loading} }

// victim is who has the fault.
type victim string

const (
	first       victim = "the first node"
	last        victim = "the last node"
	spare       victim = "a spare node"
	coordinator victim = "the coordinator"
	etcdLeader  victim = "the coordinator whose etcd leads"
)

// trial is what one seed does.
type trial struct {
	seed   uint64
	setup  *setup
	fault  *fault
	phase  phase
	victim victim
	short  bool          // the fault ends after hold, whether or not the deployment has failed over
	hold   time.Duration // of faults that end by themselves
	after  float64       // how far into the phase, 0 to 1
}

// trialOf returns a seed's trial. The setups take turns, each for its number of seeds.
func trialOf(seed uint64, all []*setup, faults []*fault) trial {
	cycle := uint64(0)
	for _, s := range all {
		cycle += s.seeds
	}
	round, offset := (seed-1)/cycle, (seed-1)%cycle
	for offset >= all[0].seeds {
		offset, all = offset-all[0].seeds, all[1:]
	}
	s := all[0]
	var t trial
	if index := round*s.seeds + offset; s.faults == nil {
		t = deal(index+1, faults)
	} else {
		t = dealOutage(seed, index, s)
	}
	t.seed, t.setup = seed, s
	return t
}

// groupBySetup returns the trials of a span of seeds as series of consecutive trials with the same
// setup. It leaves out the seeds that have passed.
func groupBySetup(from, to uint64, all []*setup, hasPassed func(seed uint64) bool) (series [][]trial) {
	kinds := faults()
	for seed := from; seed <= to; seed++ {
		if hasPassed(seed) {
			continue
		}
		t := trialOf(seed, all, kinds)
		if n := len(series); n > 0 && series[n-1][0].setup == t.setup {
			series[n-1] = append(series[n-1], t)
		} else {
			series = append(series, []trial{t})
		}
	}
	return series
}

// dealOutage returns trial number index of a setup with its own faults. The faults take turns,
// and each of them alternates between a long and a short outage.
func dealOutage(seed, index uint64, s *setup) trial {
	r := rand.New(rand.NewPCG(seed, 15))
	n := uint64(len(s.faults))
	t := trial{fault: s.faults[index%n], short: (index%n+index/n)%2 == 1, phase: s.phases[r.IntN(len(s.phases))], after: r.Float64()}
	t.victim = []victim{first, last}[r.IntN(2)]
	// A short outage may end before or after the 2 s in which it is detected.
	t.hold = time.Duration(300+r.IntN(3700)) * time.Millisecond
	if s.pinned {
		t.victim = last // the donor
		if !t.short {
			t.hold += 4 * time.Second
		}
	}
	return t
}

// deal returns trial number seed of the setup that has all faults. Any 6 trials in a row have
// all phases, and as many in a row as there are faults have all faults. The two numbers have no
// common divisor.
func deal(seed uint64, faults []*fault) trial {
	r := rand.New(rand.NewPCG(seed, 14))
	all := phases()
	t := trial{fault: faults[seed%uint64(len(faults))], phase: all[seed%uint64(len(all))]}
	t.hold = time.Duration(500+r.IntN(3000)) * time.Millisecond
	t.after = r.Float64()
	switch {
	case t.fault.coordinator:
		t.victim = []victim{coordinator, etcdLeader}[r.IntN(2)] // one of them where there is one
	case t.fault.pair:
		t.victim = last
	default:
		t.victim = []victim{first, last, last, spare}[r.IntN(4)]
	}
	return t
}

func (t trial) String() string {
	name := t.fault.name
	if t.short {
		name = "short " + name
	}
	return fmt.Sprintf("%s: %s of %s, %s", t.setup.name, name, t.victim, t.phase)
}

// endsByItself reports whether the fault ends after t.hold, and not after the failover.
func (t trial) endsByItself(coordinators int) bool {
	return t.short || t.setup.pinned || t.fault.harmless || t.fault.coordinator && coordinators < 2
}
