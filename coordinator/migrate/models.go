// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"context"
	"errors"
	"log/slog"

	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// ModelRecords replaces the records without a graph that earlier releases wrote for models with caches. Agents
// can only create records, so such a file could otherwise never be used for a stream.
//
// It is no step, because the graph comes from the file's header. scanned has the records that a node has just
// built from its files, and that node may have been off since the upgrade.
func ModelRecords(ctx context.Context, s *store.Store, st *store.State, scanned []*pb.ModelRecord, log *slog.Logger) {
	for _, r := range scanned {
		old := st.Models[r.GetId()]
		if !modelfiles.HasNoGraph(old.Value) || r.GetGraph().GetOpSet() < graph.CacheOpSet || r.GetFileBytes() != old.Value.GetFileBytes() {
			continue
		}
		r.Name = old.Value.GetName()
		_, err := store.Update(ctx, s, store.ModelKey(r.GetId()), r, old.Revision)
		if err != nil && !errors.Is(err, store.ErrConflict) { // After a conflict, another node's record is in place.
			log.Warn("cannot add the graph to a model's record", "name", r.GetName(), "error", err)
		}
	}
}
