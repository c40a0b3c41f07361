// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"

	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// upgradeRecords replaces the records without a graph that earlier releases wrote for models with caches.
// Agents can only create records, so such a file could otherwise never be used for a stream.
func (f *nodeFiles) upgradeRecords(ctx context.Context, st *store.State, records []*pb.ModelRecord) {
	for _, r := range records {
		old := st.Models[r.GetId()]
		if !modelfiles.HasNoGraph(old.Value) || r.GetGraph().GetOpSet() < graph.CacheOpSet || r.GetFileBytes() != old.Value.GetFileBytes() {
			continue
		}
		r.Name = old.Value.GetName()
		_, err := store.Update(ctx, f.reader.store, store.ModelKey(r.GetId()), r, old.Revision)
		if err != nil && !errors.Is(err, store.ErrConflict) { // After a conflict, another node's record is in place.
			f.log.Warn("cannot add the graph to a model's record", "name", r.GetName(), "error", err)
		}
	}
}
