// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/cmd/internal/blobs"
	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// queueIDKey is the blob that holds the id of the store's queue.
	queueIDKey = "queue/id"
	// queueIDCopyKey holds that id with a checksum.
	queueIDCopyKey = "queue/id-copy"

	firstRetry       = 100 * time.Millisecond
	maxRetry         = 5 * time.Second
	renewalsPerLease = 5
)

var errDeposed = errors.New("its term as the dispatcher has ended")

// campaign serves one term after another until ctx ends.
func (f *Farm) campaign(ctx context.Context) {
	retry := backoff.Retry{First: firstRetry, Max: maxRetry}
	for hasServed, logged := false, ""; ; {
		fence, expires, err := f.claim(ctx, hasServed)
		if err == nil {
			hasServed = true
			began := time.Now()
			err = f.serveTerm(ctx, fence, expires)
			if time.Since(began) > maxRetry {
				retry.Reset()
			}
		}
		if ctx.Err() != nil {
			return
		}
		if err.Error() != logged || errors.Is(err, errDeposed) {
			logged = err.Error()
			f.cfg.Log.Warn("this coordinator is not running the queue of the ComfyUI API, and will retry", "error", err)
		}
		f.update(func() { f.problem = err })
		if !retry.Wait(ctx) {
			return
		}
	}
}

// queueID returns the id of a blob store's queue. The id is kept in the store, so it moves with the
// blobs. A store without one gets an id that is derived from seed.
func queueID(ctx context.Context, s blobstore.Store, seed string) (string, error) {
	kept, err := blobstore.GetBytes(ctx, s, queueIDKey)
	if errors.Is(err, blobstore.ErrNotFound) {
		id := fmt.Sprintf("%.6x", sha256.Sum256([]byte(seed)))
		if err = blobstore.Create(ctx, s, queueIDKey, strings.NewReader(id), int64(len(id))); err == nil || errors.Is(err, blobstore.ErrExists) {
			kept, err = blobstore.GetBytes(ctx, s, queueIDKey)
		}
	}
	if err != nil {
		return "", fmt.Errorf("read the queue's id: %w", err)
	}
	id := strings.TrimSpace(string(kept))
	return id, checkQueueID(ctx, s, id)
}

// checkQueueID compares an id with its copy, and stores that copy if it is missing or damaged. A damaged id
// would open an empty queue, which would then delete the real queue's prompts and history as unused.
func checkQueueID(ctx context.Context, s blobstore.Store, id string) error {
	blob, err := blobstore.GetBytes(ctx, s, queueIDCopyKey)
	if errors.Is(err, blobstore.ErrUnreachable) {
		return err
	}
	switch copied, isIntact := blobcheck.Unseal(blob); {
	case !isIntact:
		_ = blobstore.PutBytes(ctx, s, queueIDCopyKey, blobcheck.Seal([]byte(id))) //nolint:errcheck // the next start tries again
	case string(copied) != id:
		return fmt.Errorf("%s in %s is damaged or was changed: write %s into it, or delete %s to use the queue %.40q", queueIDKey, s, copied, queueIDCopyKey, id)
	}
	return nil
}

// prepare returns the id of this coordinator's queue, once its blob store is usable.
func (f *Farm) prepare(ctx context.Context) (string, error) {
	if err := blobs.Migrate(ctx, f.cfg.Dir, f.blobs, f.cfg.Log); err != nil {
		return "", err
	}
	if err := f.prepareBucket(ctx); err != nil {
		return "", err
	}
	seed := f.cfg.Credentials.Self().ID
	if f.blobs.IsShared() {
		seed = f.blobs.String()
	}
	queue, err := queueID(ctx, f.blobs, seed)
	if err == nil {
		f.update(func() { f.queue, f.problem = queue, nil })
	}
	return queue, err
}

// claim waits until this coordinator is the dispatcher. It also returns when the lease expires
// unless it is renewed.
func (f *Farm) claim(ctx context.Context, hasServed bool) (*store.Fence, time.Time, error) {
	queue, err := f.prepare(ctx)
	if err != nil {
		return nil, time.Time{}, err
	}
	var ttl time.Duration // no other coordinator has the folder, so its term outlasts an outage of etcd
	if f.blobs.IsShared() {
		ttl = f.leaseTTL
	}
	for {
		f.mu.Lock()
		h, isLoaded, changed := f.holders[queue], f.revision != 0, f.changed
		f.mu.Unlock()
		own := &pb.DispatcherRecord{
			Coordinator: f.cfg.Credentials.Self().ID, Name: f.cfg.Name, Address: f.cfg.Address(), Incarnation: f.incarnation, Shared: f.blobs.IsShared(),
		}
		if isLoaded && (h == nil || mayReplace(own, h.record, hasServed) || f.awaitFailure(ctx, h, changed)) {
			revision, expires := int64(0), time.Now().Add(ttl)
			if h != nil {
				revision = h.revision
			}
			fence, err := f.cfg.Store.ClaimQueue(ctx, queue, own, revision, ttl)
			if !errors.Is(err, store.ErrConflict) {
				return fence, expires, err
			}
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, time.Time{}, ctx.Err()
		}
	}
}

// mayReplace reports whether a process may replace a queue's dispatcher without waiting for it to
// fail. A new process replaces its killed predecessor: the one with the same identity or folder.
// A process that has served does not, so two live copies of one coordinator never take turns.
func mayReplace(own, held *pb.DispatcherRecord, hasServed bool) bool {
	if held.GetIncarnation() == own.GetIncarnation() {
		return true
	}
	return !hasServed && (!own.GetShared() || held.GetCoordinator() == own.GetCoordinator())
}

// awaitFailure reports whether a holder's process stops before changed is closed.
func (f *Farm) awaitFailure(ctx context.Context, h *holder, changed <-chan struct{}) bool {
	ctx, cancel := until(ctx, changed)
	defer cancel()
	return f.cfg.AwaitFailure(ctx, h.record.GetAddress())
}

// serveTerm dispatches until the term ends, and returns the reason.
func (f *Farm) serveTerm(ctx context.Context, fence *store.Fence, expires time.Time) error {
	defer fence.Release(ctx)
	ctx, end := context.WithCancelCause(ctx)
	var watchers sync.WaitGroup
	defer watchers.Wait()
	watchers.Go(func() { end(f.awaitReplacement(ctx, fence)) })
	if f.blobs.IsShared() {
		watchers.Go(func() { end(keepLease(ctx, fence.Renew, f.leaseTTL, expires)) })
	}
	end(f.dispatch(ctx, fence))
	return context.Cause(ctx)
}

// awaitReplacement returns when the fence's record has been replaced or deleted, or ctx ends.
func (f *Farm) awaitReplacement(ctx context.Context, fence *store.Fence) error {
	for {
		f.mu.Lock()
		h, revision, changed := f.holders[f.queue], f.revision, f.changed
		f.mu.Unlock()
		switch {
		case revision < fence.Revision():
		case h == nil:
			return fmt.Errorf("%w, because its lease expired", errDeposed)
		case h.revision != fence.Revision():
			return fmt.Errorf("%w, because coordinator %s took over", errDeposed, h.record.GetName())
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// keepLease renews a lease until ctx ends or the lease may have expired. It counts each ttl from
// before its request, so it gives up no later than etcd does.
func keepLease(ctx context.Context, renew func(context.Context) error, ttl time.Duration, expires time.Time) error {
	interval := ttl / renewalsPerLease
	for delay := interval; backoff.Sleep(ctx, min(delay, time.Until(expires))); {
		asked := time.Now()
		if !asked.Before(expires) {
			return fmt.Errorf("%w, because it could not renew its lease in etcd for %s", errDeposed, ttl)
		}
		call, cancel := context.WithTimeout(ctx, min(interval, expires.Sub(asked)))
		err := renew(call)
		cancel()
		switch {
		case err == nil:
			expires, delay = asked.Add(ttl), interval
		case errors.Is(err, store.ErrNotLeader):
			return fmt.Errorf("%w, because its lease expired", errDeposed)
		default:
			delay = firstRetry
		}
	}
	return ctx.Err()
}
