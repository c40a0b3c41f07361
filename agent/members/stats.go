// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"errors"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/serve"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

var _ serve.Shared = (*Group)(nil)

// Uses reports whether the leader computes in an engine session.
func (g *Group) Uses(session engine.Session) bool { return g.Session() == session }

// Members returns each member's statistics of the last forward.
func (g *Group) Members() []*pb.MemberStats {
	g.mu.Lock()
	defer g.mu.Unlock()
	var out []*pb.MemberStats
	for i, m := range g.plan.Stages[g.imm.Stage].Members {
		s := &pb.MemberStats{Node: m.Node, NodeName: m.NodeName, Device: m.Device}
		if s.Weights = g.tensorParallel; s.Weights && g.last != nil {
			s.Share = m.Share
		} else if g.last != nil {
			s.Share = float64(g.last.parts[i].Len()) / float64(max(1, g.last.run.Tokens()))
		}
		if s.Share > 0 {
			s.ComputeSeconds, s.WaitingSeconds = g.timings[i].compute.Seconds(), g.timings[i].waiting.Seconds()
		}
		if a := g.quarantined[i]; a != nil && time.Now().Before(a.until) {
			s.Problem, s.TooSlow = a.why.Error(), errors.Is(a.why, errSlowLink)
		} else if why := g.absent(i); why != nil {
			s.Problem = why.Error()
		}
		out = append(out, s)
	}
	return out
}

// absent is why a further member has no part in forwards; nil where it has one, or may have soon.
// It needs mu.
func (g *Group) absent(member int) error {
	if member == 0 || g.stopSessions == nil {
		return nil
	}
	run := ""
	if g.last != nil {
		run = g.last.run.id
	}
	if _, why := g.peers[member-1].isReady(run); why != nil {
		return why
	}
	return g.alone
}
