// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package readiness

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/coordinator/internal/quarantine"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// IsLostMember reports whether a sequence-parallel stage runs without one of its members, because
// that member's process has ended or is unreachable. The other members have all weights.
func IsLostMember(st *store.State, s store.Seat) bool {
	if s.Needed() {
		return false
	}
	return st.Nodes[s.GetNode()].Value.GetIncarnation() != s.GetIncarnation() || quarantine.OfNode(st, s.GetNode(), s.GetIncarnation()) != nil
}

// LostMembers describes the members that a deployment's stages run without. It returns "" if there
// are none.
func LostMembers(st *store.State, p *pb.Plan) string {
	var lost []string
	for _, s := range store.Seats(p) {
		if IsLostMember(st, s) {
			lost = append(lost, s.GetNodeName())
		}
	}
	if len(lost) == 0 {
		return ""
	}
	return fmt.Sprintf("node %s lost; the others compute its tokens too", strings.Join(lost, ", "))
}

// AddMemberProblems adds the reason for each lost member to the statistics of a plan's stages. The
// group leader knows the reason only until shortly after a run.
func AddMemberProblems(st *store.State, p *pb.Plan, stats []*pb.StageStats) []*pb.StageStats {
	for _, s := range store.Seats(p) {
		if !IsLostMember(st, s) {
			continue
		}
		why := quarantine.OfNode(st, s.GetNode(), s.GetIncarnation()).GetWhy()
		if st.Nodes[s.GetNode()].Value.GetIncarnation() != s.GetIncarnation() {
			why = StageProblem(st, p, s.Stage)
		}
		for _, x := range stats {
			if int(x.GetStage()) == s.Index && s.Member < len(x.GetMembers()) {
				x.Members[s.Member].Problem = why
			}
		}
	}
	return stats
}
