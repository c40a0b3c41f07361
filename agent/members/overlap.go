// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"

	"github.com/distorch/distorch/model/graph/shares"
)

// overlap holds the means by which a forward avoids waiting for the link. group.Forward describes
// them. None changes the output.
type overlap struct {
	chunks        int
	redundantKeys bool
	sharedTail    bool
}

// chooseOverlap chooses them for a forward. They compute other numbers of rows at a time, so an
// engine that does not guarantee batch invariance must first pass the check for those.
func (r *groupRun) chooseOverlap(ctx context.Context, d *partition) overlap {
	g := r.group
	if g.needsAll {
		return overlap{chunks: 1, sharedTail: true}
	}
	g.mu.Lock()
	o := overlap{chunks: g.chunking.chunks(r.Tokens())}
	identical := !g.chunking.whole
	g.mu.Unlock()
	if d.parts[0].Len() == d.tokens { // the leader computes alone
		return overlap{chunks: 1}
	}
	if d.tiles != nil {
		return r.chooseCodedOverlap(ctx, d, identical && !g.batchInvariant)
	}
	o.sharedTail = identical && r.CheckSharedTail(ctx, d.parts) == nil
	o.redundantKeys = o.chunks > 1
	if o.chunks == 1 || g.batchInvariant {
		return o
	}
	err := r.CheckOverlap(ctx, d.parts, o.chunks)
	if err == nil {
		return o
	}
	g.server.log.Debug("not ending blocks in chunks", "deployment", g.plan.Deployment, "reason", err)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.chunking.giveUp()
	return overlap{chunks: 1, sharedTail: o.sharedTail}
}

// chooseCodedOverlap chooses the overlap for a coded state. That is meant for slow links and few steps,
// so it uses chunks from the first forward. With needsCheck, their number is halved until they pass
// the batch-invariance check.
func (r *groupRun) chooseCodedOverlap(ctx context.Context, d *partition, needsCheck bool) overlap {
	o := overlap{chunks: shares.StateChunks, sharedTail: r.CheckSharedTail(ctx, d.parts) == nil}
	for ; needsCheck && o.chunks > 1; o.chunks /= 2 {
		err := r.CheckOverlap(ctx, d.parts, o.chunks)
		if err == nil {
			break
		}
		r.group.server.log.Debug("ending blocks in fewer chunks", "deployment", r.group.plan.Deployment, "chunks", o.chunks/2, "reason", err)
	}
	return o
}
