// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package report

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/cluster"
)

// Gain is the predicted speed-up from a change of the hardware or of the model's table.
type Gain struct {
	Change      string  `json:"change"` // "8 GB more on a/cuda:0"
	StepSeconds float64 `json:"step_seconds"`
	Saved       float64 `json:"saved"` // of the step: 0.1 is a tenth less time

	// These fields state Change for programs.
	Kind           string          `json:"kind,omitempty"`      // storage, network, device_memory, ram or kv_int8
	Node           string          `json:"node_name,omitempty"` // empty if the change is to all nodes or to none
	Device         string          `json:"device,omitempty"`
	Bytes          placement.Bytes `json:"added_bytes,omitempty"`
	BytesPerSecond float64         `json:"bytes_per_second,omitempty"` // the new payload rate of the network
}

func (g Gain) String() string {
	return fmt.Sprintf("%s: %s, %.1f %% less", g.Change, placement.PerStep(g.StepSeconds), 100*g.Saved)
}

const (
	moreMemory       = placement.Bytes(8e9)
	gigabit          = 1e9 / 8 * cluster.LineShare // bytes/s of payload
	maxGains         = 3
	maxTries         = 24
	minSaved         = 0.001
	minSavedByInt8KV = 0.02 // higher, because int8 changes the output
	unusedToTry      = 4
)

// sensitivity returns the most useful upgrades. It tries more memory on each device, more RAM and twice the bandwidth
// on each node (at most 10 Gbit/s more), and the model's other tables. It tries only the first of identical nodes.
func (s *searcher) sensitivity(variants []Variant) []Gain {
	var gains []Gain
	tries := 0
	try := func(g Gain, p placement.Problem) {
		if tries == maxTries {
			return
		}
		tries++
		plan := s.place(p)
		if plan == nil {
			return
		}
		if saved := 1 - plan.StepSeconds/s.plan.StepSeconds; saved >= minSaved {
			g.StepSeconds, g.Saved = plan.StepSeconds, saved
			gains = append(gains, g)
		}
	}
	for _, v := range variants {
		try(Gain{Change: v.Name, Kind: "storage"}, v.Problem)
	}
	if s.problem.Constraints.Split == placement.SplitAuto && len(s.problem.Nodes) > 1 {
		p := s.problem
		p.Nodes = slices.Clone(p.Nodes)
		slowest := math.Inf(1)
		for _, n := range p.Nodes {
			slowest = math.Min(slowest, n.Link.BytesPerSecond)
		}
		better := 10 * gigabit
		if slowest >= better*0.99 {
			better = 25 * gigabit
		}
		for i := range p.Nodes { // sequence parallelism depends on every link of its group
			p.Nodes[i].Link.BytesPerSecond = math.Max(p.Nodes[i].Link.BytesPerSecond, better)
		}
		p.Links = nil
		try(Gain{Change: formatGigabits(better) + " on every network", Kind: "network", BytesPerSecond: better}, p)
	}
	for _, i := range s.upgradeCandidates() {
		s.upgradeNode(i, try)
	}
	slices.SortStableFunc(gains, func(a, b Gain) int { return cmp.Compare(a.StepSeconds, b.StepSeconds) })
	return append(s.int8KVGain(), gains[:min(len(gains), maxGains)]...)
}

// upgradeNode calls try with a faster network, more device memory and more RAM for node i.
func (s *searcher) upgradeNode(i int, try func(Gain, placement.Problem)) {
	n := s.problem.Nodes[i]
	changed := func(change func(n *placement.Node)) placement.Problem {
		p := s.problem
		p.Nodes = slices.Clone(p.Nodes)
		m := &p.Nodes[i]
		m.Devices = slices.Clone(m.Devices)
		change(m)
		return p
	}
	if b := n.Link.BytesPerSecond; !math.IsInf(b, 1) && len(s.problem.Nodes) > 1 {
		faster := b + math.Min(b, 10*gigabit)
		change := fmt.Sprintf("%s instead of %s on %s's network", formatGigabits(faster), formatGigabits(b), n.Label())
		try(Gain{Change: change, Kind: "network", Node: n.Label(), BytesPerSecond: faster}, changed(func(n *placement.Node) { n.Link.BytesPerSecond = faster }))
	}
	seen := map[string]bool{}
	for d, device := range n.Devices {
		kind := fmt.Sprint(device.Kind, device.Model, device.Allocatable, device.Reserve)
		if seen[kind] {
			continue
		}
		seen[kind] = true
		change := fmt.Sprintf("%s more on %s/%s", moreMemory, n.Label(), device.ID)
		try(Gain{Change: change, Kind: "device_memory", Node: n.Label(), Device: device.ID, Bytes: moreMemory}, changed(func(n *placement.Node) { n.Devices[d].Allocatable += moreMemory }))
	}
	if n.RAM > 0 && slices.ContainsFunc(n.Devices, func(d placement.Device) bool { return d.Kind == placement.KindGPU }) {
		try(Gain{Change: fmt.Sprintf("%s more RAM on %s", moreMemory, n.Label()), Kind: "ram", Node: n.Label(), Bytes: moreMemory}, changed(func(n *placement.Node) { n.RAM += moreMemory }))
	}
}

// int8KVGain returns the gain from exchanging K and V in 8 bits, which needs only a flag and no hardware.
func (s *searcher) int8KVGain() []Gain {
	c := s.problem.Constraints
	if c.KV != "" || c.Numerics == placement.NumericsOne || len(s.problem.Nodes) < 2 || c.Split != placement.SplitAuto && c.Split != placement.SplitTokens {
		return nil
	}
	p := s.problem
	p.Constraints.KV = placement.KVInt8
	plan := s.place(p)
	if plan == nil || plan.Int8KVNote() != "" || 1-plan.StepSeconds/s.plan.StepSeconds < minSavedByInt8KV {
		return nil
	}
	return []Gain{{Change: "with --kv int8, which changes values", Kind: "kv_int8", StepSeconds: plan.StepSeconds, Saved: 1 - plan.StepSeconds/s.plan.StepSeconds}}
}

// upgradeCandidates returns the indices of the nodes worth upgrading: the plan's, and then a few others. Identical nodes
// count once.
func (s *searcher) upgradeCandidates() []int {
	var out []int
	seen := map[string]bool{}
	add := func(i int) bool {
		n := s.problem.Nodes[i]
		key := hardwareKey(n)
		if seen[key] || n.Rejected.Kind != "" || !n.HasModel || slices.Contains(s.problem.Constraints.Exclude, string(n.ID)) || slices.Contains(s.problem.Constraints.Exclude, n.Name) {
			return false
		}
		seen[key] = true
		out = append(out, i)
		return true
	}
	for _, u := range usedNodes(s.plan) {
		if i := slices.IndexFunc(s.problem.Nodes, func(n placement.Node) bool { return n.ID == u.id }); i >= 0 {
			add(i)
		}
	}
	order := make([]int, len(s.problem.Nodes))
	for i := range order {
		order[i] = i
	}
	slices.SortFunc(order, func(a, b int) int { return cmp.Compare(s.problem.Nodes[a].ID, s.problem.Nodes[b].ID) })
	more := 0
	for _, i := range order {
		if more < unusedToTry && add(i) {
			more++
		}
	}
	return out
}

// hardwareKey returns a key that is equal for nodes that differ only in name and id.
func hardwareKey(n placement.Node) string {
	n.ID, n.Name = "", ""
	return fmt.Sprint(n)
}

// formatGigabits formats a payload rate in bytes per second as the link's nominal rate.
func formatGigabits(b float64) string {
	return fmt.Sprintf("%.3g Gbit/s", b/gigabit)
}
