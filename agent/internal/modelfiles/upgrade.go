// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// upgradeRecords replaces the records that earlier releases stored for models with caches. Those releases
// gave such a file no graph, or that of a plain model. The leader cannot correct them without the file.
func upgradeRecords(ctx context.Context, s *store.Store, records []*pb.ModelRecord) error {
	for _, r := range records {
		if r.GetGraph().GetOpSet() < graph.CacheOpSet {
			continue
		}
		key := store.ModelKey(r.GetId())
		err := store.ErrConflict
		for errors.Is(err, store.ErrConflict) {
			var stored store.Entry[*pb.ModelRecord]
			if stored, err = store.Get(ctx, s, key); err == nil && stored.Value.GetGraph().GetOpSet() < graph.CacheOpSet {
				_, err = store.Update(ctx, s, key, r, stored.Revision)
			}
		}
		if err != nil {
			return fmt.Errorf("upgrade the record of %s: %w", r.GetName(), err)
		}
	}
	return nil
}
