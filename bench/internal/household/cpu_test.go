// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package household

import (
	"testing"
	"time"
)

func TestCPUSharesAreOfWarmRounds(t *testing.T) {
	const s = time.Second
	one, two := &householdRounds{times: []time.Duration{99 * s, 16 * s}}, &householdRounds{times: []time.Duration{99 * s, 10 * s}}
	one.cpu.addRound(householdCPU{agents: []time.Duration{s}}, householdCPU{agents: []time.Duration{16 * s}})
	two.cpu.addRound(householdCPU{[]time.Duration{s, s}, s, s, s}, householdCPU{[]time.Duration{10 * s, 9 * s}, 3 * s, 2 * s, parseStealTime("cpu 1 2 3 4 5 6 7 400 0 0\n")})
	if got := describeSteal(one) + describeSteal(two); got != "; the hypervisor took 30 % of a core" {
		t.Error(got)
	}
	const want = "the agents computed for 90 % and 80 % of the time (one agent 94 %), with 1.13 times one agent's CPU time; ComfyUI and the coordinator took 20 % and 10 % of a core"
	if got := describeCPU(one, two); got != want {
		t.Error(got)
	}
}
