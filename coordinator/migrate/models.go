// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"context"
	"errors"
	"log/slog"
	"strings"

	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/quantised"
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

// CompleteModels gives each model the products and the attention preference that its holders name, if its record in
// st lacks them. Releases before 0.2.0-beta.2 stored neither.
//
// It is no step, because both come from the file's header, and the file's node may have been off since the upgrade.
func CompleteModels(models []reconcile.Model, st *store.State) {
	products, prefersInt8 := map[string]string{}, map[string]bool{}
	for _, h := range st.Holders {
		id := h.Value.GetModel()
		products[id] = max(products[id], h.Value.GetProducts()) // The result must not depend on the order.
		prefersInt8[id] = prefersInt8[id] || h.Value.GetPrefersInt8Attention()
	}
	for i := range models {
		m := &models[i]
		m.PrefersInt8Attention = m.PrefersInt8Attention || prefersInt8[m.ID]
		if m.Products != nil || products[m.ID] == "" {
			continue
		}
		if list, weights := strings.Split(products[m.ID], ","), st.Models[m.ID].Value.GetWeights(); len(list) == len(weights) {
			m.Products = make(map[string]quantised.Product, len(list))
			for k, w := range weights {
				m.Products[w.GetName()] = quantised.Product(list[k])
			}
		}
	}
}
