// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"maps"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/distorch/distorch/internal/base/backoff"
)

// maxBatch is the maximum number of records in one transaction. etcd allows 128.
const maxBatch = 64

// markPending queues a record that etcd may not have in its wanted state. Either no caller waits for the write,
// or etcd was unreachable but may return before the lease expires, in which case no new lease rewrites the
// record.
func (l *Lease) markPending(key string) {
	l.mu.Lock()
	l.pending[key] = true
	l.mu.Unlock()
	select {
	case l.pendingAdded <- struct{}{}:
	default:
	}
}

// flushPending writes the pending records, with exponential backoff, until ctx ends.
func (l *Lease) flushPending(ctx context.Context) {
	delay := backoff.Retry{First: leaseRetryFirst, Max: leaseRetryMax}
	for {
		select {
		case <-l.pendingAdded:
		case <-ctx.Done():
			return
		}
		l.mu.Lock()
		keys := slices.Sorted(maps.Keys(l.pending))
		clear(l.pending)
		l.mu.Unlock()
		settled := true
		for some := range slices.Chunk(keys, maxBatch) {
			for _, key := range l.writeBatch(ctx, some) {
				if err := l.syncRecord(ctx, key); err != nil && !errors.Is(err, ErrDenied) {
					l.markPending(key)
					settled = false
				}
			}
		}
		if settled {
			delay.Reset()
			continue
		}
		if !delay.Wait(ctx) {
			return
		}
	}
}

// writeBatch writes the wanted values of records in one transaction. It returns the keys that must be written
// one by one.
func (l *Lease) writeBatch(ctx context.Context, keys []string) (left []string) {
	ctx, cancel := l.store.call(ctx)
	defer cancel()
	if len(keys) == 1 || l.enter(ctx, keys[0]) != nil {
		return keys
	}
	defer l.leave()
	var ops []clientv3.Op
	l.mu.Lock()
	able := l.id != 0 && !l.taken
	for _, key := range keys {
		if value, wanted := l.want[key]; wanted && key != l.cfg.Self.name {
			ops = append(ops, clientv3.OpPut(key, value, clientv3.WithLease(l.id)))
		} else {
			left = append(left, key)
		}
	}
	l.mu.Unlock()
	if !able || len(ops) == 0 {
		return keys
	}
	if _, err := l.store.commit(ctx, "write records", ErrConflict, nil, ops...); err != nil {
		return keys // one may be at fault
	}
	return left
}

// syncRecord writes a record's wanted value, or deletes the record if it is no longer wanted.
func (l *Lease) syncRecord(ctx context.Context, key string) error {
	ctx, cancel := l.store.call(ctx)
	defer cancel()
	if wait, err := l.tryPut(ctx, key); err != nil || wait != nil {
		return err // without a lease: the next one brings it
	}
	if err := l.enter(ctx, key); err != nil {
		return err
	}
	defer l.leave()
	l.mu.Lock()
	_, wanted := l.want[key]
	taken := l.taken
	l.mu.Unlock()
	if wanted || taken {
		return nil
	}
	_, err := l.store.commit(ctx, "delete "+key, ErrConflict, nil, clientv3.OpDelete(key))
	return err
}
