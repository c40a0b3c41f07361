// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/internal/agentlog"
	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// AgentLogKey is the attribute that an agent's records must have, with the value true, in the logs that
// Dashboard.ReadLog returns. Clients get no error texts from other records.
const AgentLogKey = agentlog.Marker

const (
	logTimeout        = 3 * time.Second // for all nodes together
	maxConcurrentLogs = 16
	maxAgentErrors    = 200
)

// listAgentErrors responds with the recent warnings and errors of all nodes.
func (s *Server) listAgentErrors(w http.ResponseWriter, r *http.Request, _ Client) error {
	if s.cfg.Dashboard.ReadLog == nil {
		return noRoute(r)
	}
	if !s.readingLogs.TryLock() { // Each node redacts its whole log for it.
		return fail(CodeBusy, "the nodes' logs are being read for another request; retry in a moment")
	}
	defer s.readingLogs.Unlock()
	listed, err := s.cfg.Control.ListNodes(r.Context(), &pb.ListNodesRequest{})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(r.Context(), logTimeout)
	defer cancel()
	byNode := make([][]agentlog.Entry, len(listed.GetNodes()))
	var group errgroup.Group
	group.SetLimit(maxConcurrentLogs)
	for i, n := range listed.GetNodes() {
		group.Go(func() error {
			byNode[i] = s.readAgentErrors(ctx, n.GetRecord())
			return nil
		})
	}
	_ = group.Wait() // The errors are entries.
	entries := append([]agentlog.Entry{}, slices.Concat(byNode...)...)
	slices.SortStableFunc(entries, func(a, b agentlog.Entry) int { return a.Time.Compare(b.Time) })
	writeJSON(w, http.StatusOK, map[string]any{"errors": entries[max(0, len(entries)-maxAgentErrors):]})
	return nil
}

// readAgentErrors returns the entries of one node, or an entry that says why its log is missing.
func (s *Server) readAgentErrors(ctx context.Context, n *pb.NodeRecord) []agentlog.Entry {
	res, err := s.cfg.Dashboard.ReadLog(ctx, n)
	node := nodename.Of(n.GetName(), n.GetId())
	entries := agentlog.Extract(node, res.GetLog())
	problem := res.GetLogProblem()
	if err != nil {
		problem = cmp.Or(transport.Reason(err), "it does not answer")
	}
	if problem == "" {
		return entries
	}
	text := "cannot read the log of this node: " + problem
	return append(entries, agentlog.Entry{Time: time.Now().UTC(), On: node, Level: "warn", Text: text, Count: 1})
}
