// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// errCopyDeleted ends a background copy that an operator deletes.
var errCopyDeleted = errors.New("the copy was deleted")

// backgroundCopy is this node's latest background copy. Only one runs at a time.
type backgroundCopy struct {
	mu    sync.Mutex
	model string
	stop  func(cause error) // cancels the copy and waits for its end; nil before the first
}

// begin stops the previous copy. The caller must call end when its own copy has ended.
func (b *backgroundCopy) begin(ctx context.Context, model string) (_ context.Context, end func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	ended := make(chan struct{})
	b.mu.Lock()
	stopPrevious := b.stop
	b.model, b.stop = model, func(cause error) { cancel(cause); <-ended }
	b.mu.Unlock()
	if stopPrevious != nil {
		stopPrevious(errors.New("another model is copied first"))
	}
	return ctx, func() { cancel(nil); close(ended) }
}

// abort stops the copy of a model, if it is running.
func (b *backgroundCopy) abort(model string) {
	b.mu.Lock()
	running, stop := b.model, b.stop
	b.mu.Unlock()
	if running == model && stop != nil {
		stop(errCopyDeleted)
	}
}

// fetchInBackground is fetch for a copy that no request waits for. It transfers nothing unless the
// file's size in bytes fits beside the copies in keep and those that this node's stages and guest children use.
func (m *Manager) fetchInBackground(ctx context.Context, want Ref, size uint64, keep []string, report func(*pb.WeightsCopy) error) (path string, err error) {
	if m.cfg.Cache == nil {
		return "", errors.New("this node has no file cache; set models.cache")
	}
	ctx, end := m.background.begin(ctx, want.ID)
	defer end()
	if !m.hashes.useOf(want.ID).isLocal { // a run may still read the outdated copy
		m.removeOutdatedCopies(ctx, want)
	}
	sums, _, _, err := m.findSums(ctx, want)
	if err != nil {
		return "", err
	}
	hasEvicted, err := m.cfg.Cache.MakeSpace(sums, int64(size), func(model string) bool {
		return slices.Contains(keep, model) || m.hashes.isInUse(model)
	})
	if hasEvicted {
		m.withdrawDeleted(ctx)
	}
	if err != nil {
		return "", fmt.Errorf("no space for %d MB: %w", size/1e6, err)
	}
	return m.fetch(ctx, want, &weights.Background{IsBusy: m.cfg.IsBusy}, func(c *pb.WeightsCopy) error {
		missing := min(size, c.TotalBytes-c.CopiedBytes)
		return report(&pb.WeightsCopy{CopiedBytes: size - missing, TotalBytes: size, From: c.From, Left: c.Left})
	})
}

// withdrawDeleted removes the records of deleted copies, so that no plan counts on them.
func (m *Manager) withdrawDeleted(ctx context.Context) {
	if err := m.rescan(context.WithoutCancel(ctx), time.Now()); err != nil {
		m.log.Warn("cannot scan the model folders", "error", err)
	}
}

// ListCopies returns the copies in this node's file cache.
func (m *Manager) ListCopies() (out []*pb.CachedCopy) {
	for _, c := range m.cfg.Cache.List() {
		isLocal, state := m.hashes.useOf(c.Model).isLocal, "partial"
		if c.IsComplete {
			state = "complete"
		} else if c.IsOpen && !isLocal {
			state = "copying"
		}
		out = append(out, &pb.CachedCopy{
			Node: m.cfg.NodeName, NodeId: m.cfg.NodeID, Model: naming.Printable(c.Model), Name: naming.Printable(c.Name), State: state,
			TotalBytes: uint64(c.TotalBytes), CopiedBytes: uint64(c.CopiedBytes), DiskBytes: uint64(c.DiskBytes),
			UsedUnix: c.Used.Unix(), InUse: m.hashes.isInUse(c.Model),
		})
	}
	return out
}

// DeleteCopies deletes a model's copies from the file cache and returns them. It stops their
// background copy, and refuses if a stage or a guest child on this node uses the model.
func (m *Manager) DeleteCopies(ctx context.Context, model string) ([]*pb.CachedCopy, error) {
	copies := slices.DeleteFunc(m.ListCopies(), func(c *pb.CachedCopy) bool { return c.Model != model })
	if len(copies) == 0 {
		return nil, nil
	}
	if copies[0].InUse {
		return nil, errors.New("a deployment or a job there uses it; first unload ComfyUI's models and execution cache, or run `distorch undeploy` with a name from `distorch deployments`")
	}
	m.background.abort(model)
	defer m.withdrawDeleted(ctx)
	return copies, m.cfg.Cache.Delete(model)
}
