// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/store/records"
)

const (
	// queueRoot is before the keys of all prompt queues. It lies outside root, so that neither
	// ReadState nor WatchState transfers them, and agents may not read them.
	queueRoot = "/distorch-queue/"
	// commitMarker is the record that holds the id of a queue's last transaction.
	commitMarker = "commit"

	queuePage     = 5000    // records of one read
	nestedOps     = 100     // operations of a nested transaction: etcd limits each level, not the sum
	etcdQuota     = 2 << 30 // etcd's default, for a server that does not report its quota
	usageLifetime = time.Second

	// The queue's records may take an eighth of the quota. Pages may be a quarter full, and old
	// revisions remain for two compaction intervals of a 32nd each.
	capacityDivisor   = 8
	compactionDivisor = 32
)

// Queue holds the records of the prompt queue. Every write is fenced.
type Queue struct {
	fence    *Fence
	prefix   string // of all keys
	compacts bool

	commitMu     sync.Mutex // held for a whole Commit, and guards the next three fields
	marker       int64      // revision of commitMarker
	written      int64      // bytes since the last compaction
	compactUntil int64      // revision at the last compaction, up to which the next one discards

	usageMu  sync.Mutex // guards the following fields
	measured time.Time
	quota    int64
	used     int64
}

var _ records.Store = (*Queue)(nil)

// Records returns the prompt queue's records for this term. Call it once per term. With compacts,
// the queue discards old revisions as it writes, which suits only an etcd that nothing else uses.
func (f *Fence) Records(compacts bool) *Queue {
	return &Queue{fence: f, prefix: queueRoot + f.queue + "/", compacts: compacts}
}

// List calls fn for each record under a prefix, in the order of keys.
func (q *Queue) List(ctx context.Context, prefix string, fn func(key string, value []byte) error) error {
	s := q.fence.store
	from, end := q.prefix+prefix, clientv3.GetPrefixRangeEnd(q.prefix+prefix)
	for {
		cctx, cancel := s.call(ctx)
		resp, err := s.client.Get(cctx, from, clientv3.WithRange(end), clientv3.WithLimit(queuePage))
		cancel()
		if err != nil {
			return fmt.Errorf("read %s: %w", q.prefix+prefix, explain(err))
		}
		for _, kv := range resp.Kvs {
			if err := fn(strings.TrimPrefix(string(kv.Key), q.prefix), kv.Value); err != nil {
				return err
			}
			from = string(kv.Key) + "\x00"
		}
		if !resp.More {
			return nil
		}
	}
}

// Commit applies all changes or none, and retries until it knows which.
//
// Each transaction compares the revision of commitMarker and writes its own id there. A retry
// therefore detects that an earlier try was applied, and a delayed try cannot undo a later write.
func (q *Queue) Commit(ctx context.Context, changes []records.Change) error {
	q.commitMu.Lock()
	defer q.commitMu.Unlock()
	id := rand.Text()
	ops := []clientv3.Op{clientv3.OpPut(q.prefix+commitMarker, id)}
	for part := range slices.Chunk(changes, nestedOps) {
		ops = append(ops, clientv3.OpTxn(nil, q.operations(part), nil))
	}
	retry := backoff.Retry{First: firstWatchDelay, Max: time.Second}
	for isUnknown := false; ; {
		isApplied, err := q.tryCommit(ctx, id, ops)
		if errors.Is(err, ErrFull) { // etcd may apply the transaction that exceeds its quota
			var readErr error
			isApplied, readErr = q.tryCommit(ctx, id, nil)
			err = cmp.Or(readErr, err)
		}
		switch {
		case isApplied:
			q.compactAfter(ctx, changes)
			return nil
		case err == nil: // the marker's revision was out of date
			continue
		case errors.Is(err, records.ErrFenced), !isUnknown && isRefusal(err):
			return fmt.Errorf("write the queue to etcd: %w", err)
		}
		isUnknown = true
		if !retry.Wait(ctx) {
			return fmt.Errorf("write the queue to etcd: %w", err)
		}
	}
}

// isRefusal reports whether etcd rejected a request without applying it.
func isRefusal(err error) bool {
	return errors.Is(err, ErrFull) || errors.Is(err, ErrDenied) || errors.Is(err, rpctypes.ErrRequestTooLarge) ||
		errors.Is(err, rpctypes.ErrTooManyOps) || errors.Is(err, rpctypes.ErrDuplicateKey)
}

func (q *Queue) operations(changes []records.Change) []clientv3.Op {
	ops := make([]clientv3.Op, len(changes))
	for i, c := range changes {
		if c.Value == nil {
			ops[i] = clientv3.OpDelete(q.prefix + c.Key)
		} else {
			ops[i] = clientv3.OpPut(q.prefix+c.Key, string(c.Value))
		}
	}
	return ops
}

// tryCommit reports whether the transaction id is applied, by this try or an earlier one.
// Without ops it only reads. q.commitMu is held.
func (q *Queue) tryCommit(ctx context.Context, id string, ops []clientv3.Op) (bool, error) {
	f := q.fence
	ctx, cancel := f.store.call(ctx)
	defer cancel()
	resp, err := f.store.client.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(f.key), "=", f.revision), clientv3.Compare(clientv3.ModRevision(q.prefix+commitMarker), "=", q.marker)).
		Then(ops...).Else(clientv3.OpGet(f.key), clientv3.OpGet(q.prefix+commitMarker)).Commit()
	if err != nil {
		return false, explain(err)
	}
	if resp.Succeeded {
		if len(ops) > 0 {
			q.marker = resp.Header.Revision
		}
		return len(ops) > 0, nil
	}
	q.marker = 0
	if marker := resp.Responses[1].GetResponseRange().Kvs; len(marker) > 0 {
		if q.marker = marker[0].ModRevision; string(marker[0].Value) == id {
			return true, nil
		}
	}
	if own := resp.Responses[0].GetResponseRange().Kvs; len(own) == 0 || own[0].ModRevision != f.revision {
		return false, records.ErrFenced
	}
	return false, nil
}

// compactAfter discards old revisions once enough has been written. etcd's hourly compaction
// is too rare for a busy queue. q.commitMu is held.
func (q *Queue) compactAfter(ctx context.Context, changes []records.Change) {
	if !q.compacts {
		return
	}
	for _, c := range changes {
		q.written += c.Size()
	}
	q.written += records.Change{Key: commitMarker}.Size()
	if quota, _ := q.usage(ctx); q.written < quota/compactionDivisor {
		return
	}
	until := q.compactUntil
	q.written, q.compactUntil = 0, q.marker
	if until == 0 {
		return
	}
	s := q.fence.store
	ctx, cancel := s.call(ctx)
	defer cancel()
	if _, err := s.client.Compact(ctx, until); err != nil && !errors.Is(err, rpctypes.ErrCompacted) {
		s.logger.Warn("cannot compact etcd", "error", err)
	}
}

// Capacity returns how many bytes the queue's records may take: an eighth of etcd's quota,
// or 0 while three quarters of the quota are in use.
func (q *Queue) Capacity(ctx context.Context) int64 {
	quota, used := q.usage(ctx)
	if used >= quota/4*3 {
		return 0
	}
	return quota / capacityDivisor
}

// usage returns etcd's quota and the bytes in use, as measured within the last second.
// If etcd does not answer, it returns the last measurement.
func (q *Queue) usage(ctx context.Context) (quota, used int64) {
	q.usageMu.Lock()
	defer q.usageMu.Unlock()
	if s := q.fence.store; time.Since(q.measured) >= usageLifetime {
		ctx, cancel := s.call(ctx)
		defer cancel()
		status, err := clientv3.RetryMaintenanceClient(s.client, s.client.ActiveConnection()).Status(ctx, &pb.StatusRequest{})
		if err == nil {
			q.quota, q.used = max(status.DbSizeQuota, 0), status.DbSizeInUse
		}
		q.measured = time.Now()
	}
	return cmp.Or(q.quota, etcdQuota), q.used
}
