// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployments

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Layout is a plan, prepared for drawing.
type Layout struct {
	Summary  string    `json:"summary"`
	Blocks   uint32    `json:"blocks"`
	Replicas []Replica `json:"replicas"`
}

// Replica is one whole copy of the model. In a large plan it stands for all copies of its shape.
type Replica struct {
	Label string `json:"label"`
	Rows  []Row  `json:"rows"`
}

// Row is the work of one device.
type Row struct {
	Machine string  `json:"machine"`
	Device  string  `json:"device"`
	GPU     string  `json:"gpu"`
	Text    string  `json:"text"`
	Tokens  float64 `json:"tokens"`  // fraction of the tokens that the device computes
	Weights float64 `json:"weights"` // fraction of each block's weights that it holds
	IsLost  bool    `json:"lost"`
	Ranges  []Range `json:"ranges"`
}

// Range is a run of consecutive blocks in one memory tier.
type Range struct {
	FirstBlock uint32 `json:"first_block"`
	Blocks     uint32 `json:"blocks"`
	Tier       string `json:"tier"`
	Text       string `json:"text"`
}

// maxReplicas is the number of replicas above which those of one shape are drawn once.
const maxReplicas = 4

func layoutOf(st *store.State, p *pb.Plan) *Layout {
	l := &Layout{Replicas: []Replica{}}
	for _, s := range store.Seats(p) {
		for len(l.Replicas) <= int(s.GetPipeline()) {
			l.Replicas = append(l.Replicas, Replica{Rows: []Row{}})
		}
		r := &l.Replicas[s.GetPipeline()]
		r.Rows = append(r.Rows, rowsOf(st, s)...)
		l.Blocks = max(l.Blocks, s.GetFirstBlock()+s.GetBlocks())
	}
	n := len(l.Replicas)
	l.Summary = summarise(p, n)
	switch {
	case n == 2 && p.GetObjective() == string(placement.ObjectivePair):
		l.Replicas[0].Label, l.Replicas[1].Label = "With one prompt", "With the other prompt, at the same time"
	case n > maxReplicas:
		l.Replicas = groupByShape(l.Replicas)
	case n > 1:
		for i := range l.Replicas {
			l.Replicas[i].Label = fmt.Sprintf("Replica %d of %d", i+1, n)
		}
	}
	return l
}

// rowsOf returns the row of a device assignment, or one row for each of its tensor-parallel ranks.
func rowsOf(st *store.State, s store.Seat) []Row {
	row := Row{Machine: s.GetNodeName(), Device: s.GetDevice(), Tokens: 1, Weights: 1, IsLost: isLost(st, s), Ranges: rangesOf(s.Stage)}
	if members := s.GetMembers(); len(members) > 0 && s.GetSplit() == store.SplitWeights {
		row.Weights = members[s.Member].GetShare()
	} else if len(members) > 0 {
		row.Tokens = members[s.Member].GetShare()
	}
	rows := []Row{row}
	if len(s.GetRanks()) > 0 && len(s.GetMembers()) == 0 {
		rows = nil
		for _, rank := range s.GetRanks() {
			row.Device, row.Weights = rank.GetDevice(), rank.GetShare()
			rows = append(rows, row)
		}
	}
	for i := range rows {
		r := &rows[i]
		model := strings.NewReplacer("NVIDIA ", "", "GeForce ", "").Replace(deviceOf(st, s.GetNode(), r.Device).GetModel())
		r.GPU, r.Text = cmp.Or(model, r.Device), describeBlocks(s.GetFirstBlock(), s.GetBlocks())
		if r.Tokens < 1 {
			r.Text = fmt.Sprintf("%.0f %% of tokens", 100*r.Tokens)
		}
		if r.Weights < 1 {
			r.Text = fmt.Sprintf("%.0f %% of weights", 100*r.Weights)
		}
	}
	return rows
}

// deviceOf returns a device of a registered node, or nil.
func deviceOf(st *store.State, node, name string) *pb.Device {
	for _, d := range st.Nodes[node].Value.GetDevices() {
		if d.GetName() == name {
			return d
		}
	}
	return nil
}

// rangesOf covers all blocks of a stage. Blocks that no tier lists are resident.
func rangesOf(s *pb.Stage) []Range {
	all, next := []Range{}, s.GetFirstBlock()
	add := func(end uint32, tier, where string) {
		if end > next {
			all, next = append(all, Range{next, end - next, tier, describeBlocks(next, end-next) + ": " + where}), end
		}
	}
	for _, t := range s.GetTiers() {
		if where := describeTier(t); where != "" {
			add(t.GetFirstBlock(), "device", "resident")
			add(t.GetFirstBlock()+t.GetBlocks(), strings.ToLower(t.GetKind().String()), where)
		}
	}
	add(s.GetFirstBlock()+s.GetBlocks(), "device", "resident")
	return all
}

// describeTier returns where offloaded blocks are stored, or "" for resident blocks.
func describeTier(t *pb.BlockTier) string {
	return map[pb.BlockTier_Kind]string{
		pb.BlockTier_RAM: "offloaded to RAM", pb.BlockTier_DISK: "read from disk", pb.BlockTier_DONOR: "offloaded to " + t.GetDevice(),
		pb.BlockTier_REMOTE: "offloaded to the RAM of " + cmp.Or(t.GetNodeName(), t.GetNode()),
	}[t.GetKind()]
}

// describeBlocks numbers blocks from 0, as the commands and --pin do.
func describeBlocks(first, count uint32) string {
	switch count {
	case 0:
		return "no blocks"
	case 1:
		return fmt.Sprintf("block %d", first)
	}
	return fmt.Sprintf("blocks %d–%d", first, first+count-1)
}

func groupByShape(replicas []Replica) (groups []Replica) {
	var shapes []string
	machines, count := map[string][]string{}, map[string]int{}
	for _, r := range replicas {
		var b strings.Builder
		for _, row := range r.Rows {
			fmt.Fprint(&b, row.GPU, row.Text, row.IsLost, row.Ranges)
		}
		shape := b.String()
		if count[shape]++; count[shape] == 1 {
			shapes, groups = append(shapes, shape), append(groups, r)
		}
		for _, row := range r.Rows {
			if !slices.Contains(machines[shape], row.Machine) {
				machines[shape] = append(machines[shape], row.Machine)
			}
		}
	}
	for i, shape := range shapes {
		groups[i].Label = plaintext.Count(count[shape], "replica") + " like this, on " + listAnd(machines[shape], maxNamed)
	}
	return groups
}

// summarise names the kinds of parallelism that a plan uses.
func summarise(p *pb.Plan, replicas int) string {
	var ways []string
	if replicas > 1 {
		ways = append(ways, fmt.Sprintf("copied to %d replicas", replicas))
	}
	if len(p.GetStages()) > replicas {
		ways = append(ways, "split by layers")
	}
	if slices.ContainsFunc(p.GetStages(), func(s *pb.Stage) bool { return s.GetSplit() == string(placement.SplitTokens) }) {
		ways = append(ways, "split by tokens")
	}
	if slices.ContainsFunc(p.GetStages(), func(s *pb.Stage) bool { return s.GetSplit() == store.SplitWeights || len(s.GetRanks()) > 0 }) {
		ways = append(ways, "split by weights")
	}
	if len(ways) == 0 {
		return "The whole model runs on " + listAnd(clusterstate.PlanNodes(p), maxNamed) + "."
	}
	return "The model is " + listAnd(ways, len(ways)) + "."
}
