// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sharing

import (
	"slices"
	"strings"
)

// GPU describes one GPU of the PC.
type GPU struct {
	Name         string
	Model        string
	IsIntegrated bool
	IsSampled    bool // A GPUDetector watches it.
}

// PCInput is the situation of a node and its GPUs at one moment. Input.IsExempt concerns only the node's pause.
type PCInput struct {
	Input
	UsedGPUs    []string // the GPUs that Input.Use concerns
	LoadedGPUs  []string // the GPUs on which the agent holds memory
	IsUnwatched bool     // Earlier uses no longer count.
}

// PCPolicy is a Policy for each GPU and one for the node. The node pauses by itself only when other programs use all
// its discrete GPUs.
type PCPolicy struct {
	gpus     []GPU
	policies []Policy // by GPU
	node     Policy
}

// NewPCPolicy returns the policy of a PC without any pause.
func NewPCPolicy(gpus []GPU) *PCPolicy {
	return &PCPolicy{gpus: gpus, policies: make([]Policy, len(gpus))}
}

// Step returns the pause of the node, and that of each GPU by its name.
func (p *PCPolicy) Step(in PCInput) (node Pause, gpus map[string]Pause) {
	gpus = map[string]Pause{}
	hasFreeGPU := false
	for i, gpu := range p.gpus {
		own := Input{Now: in.Now, IsExempt: in.IsUnwatched, EndedRuns: in.EndedRuns, IgnoresGames: in.IgnoresGames}
		if slices.Contains(in.UsedGPUs, gpu.Name) {
			own.Use = in.Use
		}
		if slices.Contains(in.LoadedGPUs, gpu.Name) {
			own.OpenRuns = in.OpenRuns
		}
		gpus[gpu.Name] = p.policies[i].Step(own)
		hasFreeGPU = hasFreeGPU || gpus[gpu.Name].Cause == "" && !gpu.IsIntegrated
	}
	if hasFreeGPU {
		in.Use.Cause = ""
	}
	return p.node.Step(in.Input), gpus
}

// FindComfyGPUs returns the names of the GPUs that a busy ComfyUI may be using. device is its own description of its
// GPU, or empty. That has the model, but its number differs if ComfyUI hides GPUs. So among several candidates the
// choice is left to their detectors, if they all have one.
func FindComfyGPUs(gpus []GPU, device string) (names []string) {
	candidates := slices.DeleteFunc(slices.Clone(gpus), func(g GPU) bool {
		return g.Model == "" || !strings.Contains(device, g.Model)
	})
	if len(candidates) == 0 {
		candidates = gpus
	}
	if len(candidates) > 1 && !slices.ContainsFunc(candidates, func(g GPU) bool { return !g.IsSampled }) {
		return nil
	}
	for _, g := range candidates {
		names = append(names, g.Name)
	}
	return names
}
