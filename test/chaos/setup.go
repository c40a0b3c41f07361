// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/cluster"
)

// setup is a kind of cluster and deployment that faults are injected into.
type setup struct {
	name   string
	seeds  uint64 // consecutive seeds that it gets in each cycle
	agents []cluster.Member
	// flags are those of `distorch deploy` beyond the model and the workload.
	flags []string
	// switches makes the client alternate between two models that do not fit together. It
	// deploys them over HTTPS, so they are entries of the model cache.
	switches bool
	// pinned is true if the deployment cannot fail over, so every outage must end first.
	pinned bool
	// faults and phases restrict the trials; nil means all of them.
	faults []*fault
	phases []phase
}

// setups returns all setups in the order of their seeds. memory is that of each agent in the
// first one, where it makes the model need two of the four agents.
func setups(memory tensor.Bytes) []*setup {
	const ample = 700e6
	cpus := func(memory tensor.Bytes, names ...string) (all []cluster.Member) {
		for _, name := range names { // names that no message contains by chance
			all = append(all, cluster.Member{Name: name, Threads: 1, Memory: memory})
		}
		return all
	}
	// Neither GPU holds a model, and the buses are so slow that the planner fills both.
	gpus := cpus(ample, "anvil", "bellows")
	for i, megabytes := range []int{65, 85} {
		gpus[i].Args = []string{"--device", fmt.Sprintf("sim:0 memory=%dMB h2d=150MB/s threads=1", megabytes), "--device", "cpu off"}
	}
	donor := cpus(ample, "anvil", "bellows")
	donor[1].Bare = true
	outages := slices.DeleteFunc(faults(), func(f *fault) bool {
		return f.coordinator || !slices.Contains([]string{"SIGKILL", "SIGSTOP", "cut"}, f.name)
	})
	simple := []phase{midStep, between, loading}
	return []*setup{
		{name: "layers", seeds: 24, agents: cpus(memory, "anvil", "bellows", "chisel", "drill"), flags: []string{"--fit", "strict", "--split", "layers"}},
		{name: "full GPUs", seeds: 4, agents: gpus, flags: []string{"--split", "layers"}, faults: append(slices.Clone(outages), drainFault()), phases: simple},
		{name: "donor", seeds: 3, agents: donor, flags: []string{"--allocation", "anvil/cpu,90mb;bellows/cpu,*#anvil/cpu"}, pinned: true, faults: outages, phases: simple},
		{name: "shared stage", seeds: 3, agents: cpus(ample, "anvil", "bellows"), flags: []string{"--split", "tokens"}, faults: outages, phases: simple},
		{name: "two models", seeds: 3, agents: gpus, switches: true, faults: outages, phases: simple},
	}
}

// names returns the names of the agents.
func (s *setup) names() (all []string) {
	for _, m := range s.agents {
		all = append(all, m.Name)
	}
	return all
}

// deployments returns the names of the deployments, which are those of their models too.
func (s *setup) deployments() []string {
	if s.switches {
		return []string{deployment, secondDeployment}
	}
	return []string{deployment}
}

// clientHost returns the number of the host that commands and requests come from.
func (s *setup) clientHost() int { return 1 + len(s.agents) }
