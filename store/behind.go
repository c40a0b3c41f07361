// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"maps"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/distorch/distorch/internal/backoff"
)

// mostTogether bounds the records of one write; etcd takes 128.
const mostTogether = 64

// fell notes that etcd may not have a record as it is wanted: nobody waits for it, or
// etcd was away when the record was written or deleted, and may be back before the lease
// has ended, so that no new one brings everything again.
func (l *Lease) fell(key string) {
	l.mu.Lock()
	l.behind[key] = true
	l.mu.Unlock()
	select {
	case l.late <- struct{}{}:
	default:
	}
}

// catchUp settles such records, again and again until etcd takes them or ctx ends.
func (l *Lease) catchUp(ctx context.Context) {
	delay := backoff.Retry{First: leaseRetryFirst, Max: leaseRetryMost}
	for {
		select {
		case <-l.late:
		case <-ctx.Done():
			return
		}
		l.mu.Lock()
		keys := slices.Sorted(maps.Keys(l.behind))
		clear(l.behind)
		l.mu.Unlock()
		settled := true
		for some := range slices.Chunk(keys, mostTogether) {
			for _, key := range l.together(ctx, some) {
				if err := l.settle(ctx, key); err != nil && !errors.Is(err, ErrDenied) {
					l.fell(key)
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

// together writes records as they are wanted now in one go, and returns those that are
// left to be settled one by one.
func (l *Lease) together(ctx context.Context, keys []string) (left []string) {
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

// settle writes a record as it is wanted now, or deletes it if it is not.
func (l *Lease) settle(ctx context.Context, key string) error {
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
