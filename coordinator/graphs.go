// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// writeCorrectedGraph stores the graph that this version builds for a model.
func (c *Coordinator) writeCorrectedGraph(ctx context.Context, l *store.Leadership, e store.Entry[*pb.ModelRecord], g *graph.Model, why string) error {
	r := proto.CloneOf(e.Value)
	r.Graph = wire.ToProto(g)
	key := store.ModelKey(r.GetId())
	if _, err := store.Fenced(ctx, l, key, r, store.Unchanged(key, e.Revision)); err != nil {
		return err
	}
	c.log.Info("graph of a model corrected", "model", r.GetId(), "name", r.GetName(), "reason", why)
	return nil
}

// hasOutdatedGraph reports whether a deployment's plan was made for another graph than the one in
// its model's record.
func (c *Coordinator) hasOutdatedGraph(st *store.State, deployment string) bool {
	plan := st.Plans[deployment]
	for _, m := range c.graphs.Models(st.Models) {
		if m.ID == plan.Value.GetModel() {
			return m.Graph != nil && convert.PlanGraph(st, plan, m.Digest) != m.Digest
		}
	}
	return false
}
