// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"fmt"
	"strings"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// goneMember says whether a stage has to do without a further member: its process is not
// there any more, or not reached. The others have all weights, unless they share these.
func goneMember(st *store.State, s store.Seat) bool {
	if s.Needed() {
		return false
	}
	return st.Nodes[s.GetNode()].Value.GetIncarnation() != s.GetIncarnation() || nodeQuarantine(st, s.GetNode(), s.GetIncarnation()) != nil
}

// fewer names the members that a deployment's stages do without; empty for none.
func fewer(st *store.State, p *pb.Plan) string {
	var lost []string
	for _, s := range store.Seats(p) {
		if goneMember(st, s) {
			lost = append(lost, s.GetNodeName())
		}
	}
	if len(lost) == 0 {
		return ""
	}
	return fmt.Sprintf("node %s lost; the others compute its tokens too", strings.Join(lost, ", "))
}

// withGone says in statistics of a plan's stages why members are gone. Their leader knows only
// while it keeps in touch with them, which ends soon after a run.
func withGone(st *store.State, p *pb.Plan, stats []*pb.StageStats) []*pb.StageStats {
	for _, s := range store.Seats(p) {
		if !goneMember(st, s) {
			continue
		}
		why := nodeQuarantine(st, s.GetNode(), s.GetIncarnation()).GetWhy()
		if st.Nodes[s.GetNode()].Value.GetIncarnation() != s.GetIncarnation() {
			why = stageState(st, p, s.Stage)
		}
		for _, x := range stats {
			if int(x.GetStage()) == s.Index && s.Member < len(x.GetMembers()) {
				x.Members[s.Member].Problem = why
			}
		}
	}
	return stats
}

// neighbours are the nodes of a plan that write to each other, by ids: of a stage and the
// next one, and members of one.
func neighbours(p *pb.Plan) (out [][2]string) {
	for i, s := range p.GetStages() {
		if i > 0 && p.Stages[i-1].GetPipeline() == s.GetPipeline() {
			out = append(out, [2]string{p.Stages[i-1].GetNode(), s.GetNode()})
		}
		for k, a := range s.GetMembers() {
			for _, b := range s.Members[:k] {
				out = append(out, [2]string{b.GetNode(), a.GetNode()})
			}
		}
	}
	return out
}
