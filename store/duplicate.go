// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"cmp"
	"context"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// watchForDuplicate watches the record Self until ctx ends, to detect another process with the same identity.
func (l *Lease) watchForDuplicate(ctx context.Context) error {
	key := l.cfg.Self.name
	return l.store.follow(ctx, key, func(b batch) error {
		i := slices.IndexFunc(b.put, func(kv *mvccpb.KeyValue) bool { return string(kv.Key) == key })
		if i >= 0 {
			return l.checkSelf(ctx, b.put[i])
		}
		if !b.reset && !slices.Contains(b.deleted, key) {
			return nil
		}
		return l.checkSelf(ctx, nil)
	})
}

// checkSelf compares the record Self in etcd with what this process wrote.
func (l *Lease) checkSelf(ctx context.Context, kv *mvccpb.KeyValue) error {
	if err := l.enter(ctx, l.cfg.Self.name); err != nil { // a write may be on its way
		return err
	}
	l.mu.Lock()
	was, registered := l.taken, l.self != 0
	switch {
	case !registered, kv != nil && kv.ModRevision <= l.self, kv != nil && clientv3.LeaseID(kv.Lease) == l.id:
		l.mu.Unlock()
		l.leave()
		return nil
	case kv != nil:
		l.taken = true
	default:
		l.taken = false
	}
	l.mu.Unlock()
	l.leave()
	if kv == nil {
		if err := l.restore(ctx); err != nil {
			return err
		}
		if l.cfg.OnRegister != nil {
			l.cfg.OnRegister(true)
		}
		return nil
	}
	if !was && l.cfg.OnTaken != nil {
		e, err := decode[*distorchv1.NodeRecord](kv)
		if err != nil {
			return err
		}
		l.cfg.OnTaken(e.Value)
	}
	return nil
}

// restore writes everything again under the lease that this process has; an error if
// that is gone too.
func (l *Lease) restore(ctx context.Context) error {
	ctx, cancel := l.store.call(ctx)
	defer cancel()
	for _, key := range l.keys() {
		if wait, err := l.tryPut(ctx, key); err != nil || wait != nil {
			return cmp.Or(err, errLeaseEnded)
		}
	}
	return nil
}
