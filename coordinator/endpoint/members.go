// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"fmt"
	"slices"
	"strings"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// absentees are the members of stages that took no part in a run's last answers.
type absentees map[member]bool

type member struct{ node, device string }

// reportChanges adds to an answer's delay the members that took no part in it, although they did
// before or were planned to.
func (known absentees) reportChanges(a *Answer) {
	first := slices.IndexFunc(a.Plan.GetStages(), func(s *pb.Stage) bool { return int(s.Pipeline) == a.Pipeline })
	if first < 0 {
		return
	}
	stages := a.Plan.Stages[first:]
	for i, t := range a.Stages[:min(len(a.Stages), len(stages))] {
		for k, m := range stages[i].Members {
			key := member{m.Node, m.Device}
			was := known[key]
			if known[key] = slices.Contains(t.GetWithout(), uint32(k)); was || !known[key] {
				continue
			}
			who := memberName(stages[i], m)
			if strings.Contains(a.Delay, who+" ") { // by the coordinator that drives the stages
				continue
			}
			text := who + " is not taking part; the others compute its tokens too (`distorch status " + a.Plan.Deployment + "` says why)"
			if why, ok := a.lost[m.Node]; ok {
				text = fmt.Sprintf("%s lost; the others compute its tokens too (%s)", who, why)
			}
			a.Delay = strings.TrimPrefix(a.Delay+"; "+text, "; ")
		}
	}
}

// memberName is "node c", with the device where the node has several in the stage.
func memberName(s *pb.Stage, m *pb.Member) string {
	if slices.ContainsFunc(s.Members, func(o *pb.Member) bool { return o != m && o.Node == m.Node }) {
		return m.Device + " of node " + m.NodeName
	}
	return "node " + m.NodeName
}
