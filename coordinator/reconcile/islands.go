// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"maps"
	"math"
	"slices"

	"github.com/distorch/distorch/placement"
)

// An island is a group of nodes that can run a stage with tensor parallelism. Each member of such a stage is
// a rank that holds a part of the weights, so the stage needs all of them.

// isIsland reports whether a stage is tensor-parallel across nodes.
func (s *Stage) isIsland() bool { return s.Split == string(placement.SplitTensor) }

// unlabelledIsland is the name of the island of the nodes that have no island label.
const unlabelledIsland = "of all other nodes"

// islandGroups returns the islands that a deployment may use. Nodes with the same label form one. If the spec
// asks for tensor parallelism, the unlabelled nodes form another.
func (w *reconciler) islandGroups(in *inputs, nodes []placement.Node) []placement.Group {
	spec := in.spec
	asked := spec.split() == placement.SplitTensor
	if in.layersOnly || !asked && spec.split() != placement.SplitAuto || spec.isManual() || len(spec.Pins) > 0 || spec.Pair != "" {
		return nil
	}
	var able []*Node
	for _, o := range nodes {
		if n := w.node[string(o.ID)]; n != nil && o.Ranks == placement.RanksAny && o.Rejected.Kind == "" && o.HasModel {
			able = append(able, n)
		}
	}
	return Islands(able, spec.Excludes, asked)
}

// Islands groups nodes into islands by their labels. The nodes' links must have been measured. With asked,
// tensor parallelism was requested, and the unlabelled nodes form an island too.
func Islands(nodes []*Node, excludes []string, asked bool) (out []placement.Group) {
	members := map[string][]*Node{}
	for _, n := range nodes {
		switch {
		case slices.Contains(excludes, n.Name) || slices.Contains(excludes, n.ID):
		case n.Island != "":
			members[n.Island] = append(members[n.Island], n)
		case asked:
			members[unlabelledIsland] = append(members[unlabelledIsland], n)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(members)) {
		if len(members[name]) > 1 {
			out = append(out, newIslandGroup(name, members[name]))
		}
	}
	return out
}

// newIslandGroup returns an island with the bandwidth and latency of its worst link. The nodes' links must
// have been measured.
func newIslandGroup(name string, nodes []*Node) placement.Group {
	g := placement.Group{Name: name, Kind: placement.GroupIsland, BytesPerSecond: math.MaxFloat64}
	inside := map[string]bool{}
	for _, n := range nodes {
		g.Nodes, inside[n.ID] = append(g.Nodes, placement.NodeID(n.ID)), true
	}
	for _, n := range nodes {
		g.BytesPerSecond, g.Latency = min(g.BytesPerSecond, n.Link.BytesPerSecond), max(g.Latency, n.Link.Latency)
		for _, l := range n.Peers {
			if inside[l.Node] && l.BytesPerSecond > 0 {
				g.BytesPerSecond, g.Latency = min(g.BytesPerSecond, l.BytesPerSecond), max(g.Latency, l.Latency)
			}
		}
	}
	return g
}

// islandRequirements tells users which nodes can form a tensor-parallel group.
const islandRequirements = "to share them, nodes must be able to run the model, have devices of one numerics class, and the same label island or none"

// noIslandReason returns why nodes cannot form a tensor-parallel group, in addition to the reasons that
// placement reports. It returns "" for a single node.
func (w *reconciler) noIslandReason(in *inputs) string {
	switch {
	case len(w.nodes) < 2:
		return ""
	case in.spec.Pair != "" || len(in.spec.Pins) > 0:
		return "tensor parallelism across nodes is not available for a pair of models or with pins"
	case in.spec.numerics() == placement.NumericsOne:
		return islandRequirements + "; with numerics one only on native engines"
	}
	return islandRequirements
}

// placedRank returns the assignment of one rank of an island's stage.
func placedRank(s *placement.Stage, rank int) placement.Stage {
	t, seat := *s, s.Assignments[rank]
	t.Node, t.Name, t.Device, t.Load = seat.Node, seat.Name, seat.Device, s.Load*s.Shares[rank]
	if rank > 0 {
		t.Hop = 0
	}
	return t
}

// fillIsland is fillStage for the stage of an island.
func (w *reconciler) fillIsland(out *Plan, in *inputs, s *placement.Stage, isStored bool) (savedSeconds float64, err error) {
	var stage Stage
	for k := range s.Assignments {
		placed := placedRank(s, k)
		assignment, saved, err := w.fillAssignment(out, in, &placed, isStored, nil)
		if err != nil {
			return 0, err
		}
		if k == 0 {
			stage, savedSeconds = assignment, saved
		}
		stage.Members = append(stage.Members, Member{Seat: assignment.Seat, Share: s.Shares[k], Class: in.class(w.node[assignment.Node].device(assignment.Device))})
	}
	stage.Split = string(placement.SplitTensor)
	out.Stages = append(out.Stages, stage)
	return savedSeconds, nil
}

// fillRank returns the footprint of one rank of an island. It clears stage.Ranks, which lists only ranks on one node.
func (in *inputs) fillRank(stage *Stage, shape StageShape, ranks []placement.DeviceAssignment) (Footprint, error) {
	all := stage.Ranks
	stage.Ranks = nil
	rank := slices.IndexFunc(ranks, func(s placement.DeviceAssignment) bool {
		return string(s.Node) == stage.Node && s.Device == stage.Device
	})
	f, sized, err := RankFootprint(in.table.program, in.model.Stored, shape, all, stage.Sums, rank)
	if err != nil {
		return f, err
	}
	f.Regions += sized.Window()
	f.Kept = 0
	return f, nil
}

// requiredAssignments returns the assignments without which a stage cannot run, its own first.
func (s *Stage) requiredAssignments() []Stage {
	out := []Stage{*s}
	for k := 1; s.needsAllMembers() && k < len(s.Members); k++ {
		out = append(out, s.memberAssignment(k))
	}
	return out
}

// copyIslandRanks copies the ranks of an island's stage to st, the same stage in a partition.
func (s *Stage) copyIslandRanks(st *placement.Stage) {
	st.Devices, st.Degree = nil, len(s.Members)
	for _, m := range s.Members {
		seat := placement.DeviceAssignment{Node: placement.NodeID(m.Node), Name: m.Name, Device: m.Device}
		if st.Devices = append(st.Devices, seat.String()); !slices.Contains(st.Island, seat.Node) {
			st.Island = append(st.Island, seat.Node)
		}
	}
}
