// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"fmt"
	"slices"
	"strings"
)

// Deployment is a deployment as a client sees it.
type Deployment struct {
	State   string  `json:"state"`
	Message string  `json:"message"`
	Epoch   int     `json:"epoch"`
	Loaded  int64   `json:"loaded_bytes"`
	Plan    []Stage `json:"plan"`
	// Quarantines are the nodes that its plans must not use at the moment.
	Quarantines []struct {
		Node   string `json:"node_name"`
		Reason string `json:"reason"`
	} `json:"quarantines"`
	// Former is nil unless the deployment is waiting to return to an earlier plan.
	Former *struct {
		Text string `json:"text"`
	} `json:"former"`
}

// Stage is one stage of a deployment's plan.
type Stage struct {
	Node   string `json:"node"`
	Device string `json:"device"`
	Blocks int    `json:"blocks"`
	// Tiers are the ranges of its blocks that are offloaded.
	Tiers []struct {
		Tier   string `json:"tier"`
		Node   string `json:"node_name"` // of a donor node
		First  int    `json:"first_block"`
		Blocks int    `json:"blocks"`
		Bytes  int64  `json:"bytes"`
	} `json:"tiers"`
	// Members are the nodes that share the stage, its own first.
	Members []struct {
		Node string `json:"node"`
	} `json:"members"`
}

// Nodes returns the nodes of the stages, from head to tail.
func (d *Deployment) Nodes() (all []string) {
	for _, p := range d.Plan {
		all = append(all, p.Node)
	}
	return all
}

// Participants returns every node of the plan once. The members and donors of a stage follow
// the stage's own node.
func (d *Deployment) Participants() (all []string) {
	add := func(node string) {
		if node != "" && !slices.Contains(all, node) {
			all = append(all, node)
		}
	}
	for _, s := range d.Plan {
		add(s.Node)
		for _, m := range s.Members {
			add(m.Node)
		}
		for _, t := range s.Tiers {
			add(t.Node)
		}
	}
	return all
}

// Layout describes where the plan computes and keeps each block. Equal plans have equal layouts.
func (d *Deployment) Layout() string {
	var stages []string
	for _, s := range d.Plan {
		parts := []string{fmt.Sprintf("%s/%s %d blocks", s.Node, s.Device, s.Blocks)}
		for _, m := range s.Members[min(1, len(s.Members)):] {
			parts = append(parts, "with "+m.Node)
		}
		for _, t := range s.Tiers {
			parts = append(parts, strings.TrimRight(fmt.Sprintf("%d-%d:%s %s", t.First, t.First+t.Blocks-1, t.Tier, t.Node), " "))
		}
		stages = append(stages, strings.Join(parts, " "))
	}
	return "[" + strings.Join(stages, ", ") + "]"
}

func (d *Deployment) String() string {
	return fmt.Sprintf("%s, epoch %d on %s: %s", d.State, d.Epoch, strings.Join(d.Nodes(), ", "), d.Message)
}
