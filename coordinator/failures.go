// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/coordinator/internal/health"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// quarantineFailures quarantines the nodes that could not copy a model or LoRA from any peer.
// The leader calls it before it writes plans.
func (c *Coordinator) quarantineFailures(ctx context.Context, st *store.State) {
	for beside, plans := range map[bool]map[string]store.Entry[*pb.Plan]{false: st.Plans, true: st.Nexts} {
		for name, e := range plans {
			for _, s := range store.Seats(e.Value) {
				o := st.Observed[store.NodeOf{Of: store.Observing(name, beside), Node: s.GetNode()}].Value
				id, ok := store.CopiedID(o.GetFile())
				current := o.GetEpoch() == e.Value.GetEpoch() && o.GetDeploymentId() == e.Value.GetDeploymentId() && o.GetIncarnation() == s.GetIncarnation()
				key := health.Key{Node: s.GetNode(), Subject: id}
				if !ok || !current || o.GetState() != pb.Observed_FAILED || quarantineEntry(st, key).Value.GetIncarnation() == s.GetIncarnation() {
					continue
				}
				c.detect(ctx, health.Failure{
					Key: key, Kind: health.Copy, Incarnation: s.GetIncarnation(), Attempt: fmt.Sprint(o.GetDeploymentId(), "/", o.GetEpoch()), Reason: o.GetMessage(),
				})
			}
		}
	}
}
