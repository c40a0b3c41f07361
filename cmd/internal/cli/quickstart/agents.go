// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quickstart

import "github.com/distorch/distorch/agent/engine/native/isa"

// Amounts of memory, in bytes.
const (
	processMemory = 96_000_000 // the part of agent.memory that is not available to models
	ampleMemory   = 1_000_000_000 - processMemory
	halfMemory    = 16 << 20 // the built-in model needs two such agents
	thirdMemory   = 12 << 20 // the built-in model needs three such agents
)

// agentSpec describes an agent that the quickstart starts.
type agentSpec struct {
	name    string
	host    int // of the network
	isa     isa.ISA
	threads int
	memory  uint64 // bytes for models
	blocks  int    // its number of blocks if the split is pinned
}

// chooseMemory returns each agent's memory for models, in bytes. It limits the memory only for the
// built-in model, because another file's needs are not known before the agents start.
func chooseMemory(f quickstartFlags) uint64 {
	switch {
	case f.agents == 1 || f.models != "":
		return ampleMemory
	case f.agents == 3:
		return thirdMemory
	}
	return halfMemory
}

// pipelineAgents returns n agents that differ in instruction set and thread count.
func pipelineAgents(n int, memory uint64) []agentSpec {
	sets := instructionSets()
	agents := make([]agentSpec, n)
	for i := range agents {
		agents[i] = agentSpec{name: string(rune('a' + i)), host: clusterHost + 1 + i, isa: sets[i%len(sets)], threads: 1 + i%2, memory: memory}
	}
	for b := range demoBlocks {
		agents[b*n/demoBlocks].blocks++
	}
	return agents
}

// spareAgent returns the agent that replaces one of the given agents. It is a copy of the first one,
// so it need not measure its speed.
func spareAgent(agents []agentSpec) agentSpec {
	g := agents[0]
	g.name, g.host = "spare", clusterHost+1+len(agents)
	return g
}

// largeAgent returns the agent that runs the whole model. Its host follows those of n agents and the spare.
func largeAgent(n int) agentSpec {
	return agentSpec{name: "large", host: clusterHost + 2 + n, isa: instructionSets()[0], threads: 2, memory: ampleMemory, blocks: demoBlocks}
}

// instructionSets returns this CPU's instruction sets, fastest first. It includes the slow generic
// one only if there is no other.
func instructionSets() []isa.ISA {
	var sets []isa.ISA
	for _, i := range isa.Supported() {
		if i != isa.Generic {
			sets = append([]isa.ISA{i}, sets...)
		}
	}
	if len(sets) == 0 {
		sets = []isa.ISA{isa.Generic}
	}
	return sets
}
