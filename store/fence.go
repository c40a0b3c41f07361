// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	kindDispatchers = "dispatchers"
	partConnections = "connections"
)

// DispatcherKey names a queue's dispatcher; write it with ClaimQueue.
func DispatcherKey(queue string) Key[*distorchv1.DispatcherRecord] {
	return newKey[*distorchv1.DispatcherRecord](kindDispatchers, queue)
}

// Dispatchers are the records that name each queue's dispatcher. Part 1 of a key is the queue's id.
func Dispatchers() Prefix[*distorchv1.DispatcherRecord] {
	return newPrefix[*distorchv1.DispatcherRecord]("", kindDispatchers)
}

// ComfyConnectionKey is the encrypted connection line that ComfyUI workers get as a client.
func ComfyConnectionKey(client string) Key[*wrapperspb.BytesValue] {
	return newKey[*wrapperspb.BytesValue](kindComfy, partConnections, client)
}

// Fence is one coordinator's term as the dispatcher of a queue. The revision of its record is the
// fencing token: writes to its Records fail once that record is replaced or deleted.
type Fence struct {
	store    *Store
	queue    string
	key      string
	revision int64
	lease    clientv3.LeaseID // 0: the term does not expire
}

// ClaimQueue begins a term if the queue's dispatcher record still has the revision that was read,
// where 0 means that there is none. Otherwise it returns ErrConflict. With a ttl, the term expires
// unless Renew is called. With a ttl of 0, it lasts until it is released or claimed again.
func (s *Store) ClaimQueue(ctx context.Context, queue string, record *distorchv1.DispatcherRecord, revision int64, ttl time.Duration) (*Fence, error) {
	key := DispatcherKey(queue)
	raw, err := key.encode(record)
	if err != nil {
		return nil, err
	}
	f := &Fence{store: s, queue: queue, key: key.name}
	if ttl > 0 {
		cctx, cancel := s.call(ctx)
		defer cancel()
		lease, err := s.client.Grant(cctx, int64(ttl/time.Second))
		if err != nil {
			return nil, fmt.Errorf("create the dispatcher's lease: %w", explain(err))
		}
		f.lease = lease.ID
	}
	unchanged := []clientv3.Cmp{Unchanged(key, revision).cmp}
	f.revision, err = s.commit(ctx, "write "+key.name, ErrConflict, unchanged, clientv3.OpPut(key.name, raw, clientv3.WithLease(f.lease)))
	if err != nil {
		return nil, err // an unused lease expires
	}
	return f, nil
}

// Revision returns the revision of the term's record, which grows from term to term.
func (f *Fence) Revision() int64 { return f.revision }

// Renew extends the lease of a term that has one. It returns ErrNotLeader if the lease has expired.
func (f *Fence) Renew(ctx context.Context) error {
	ctx, cancel := f.store.call(ctx)
	defer cancel()
	_, err := f.store.client.KeepAliveOnce(ctx, f.lease)
	if errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return fmt.Errorf("renew the dispatcher's lease: %w", ErrNotLeader)
	}
	if err != nil {
		return fmt.Errorf("renew the dispatcher's lease: %w", explain(err))
	}
	return nil
}

// Release ends the term, so that another coordinator need not wait for the lease. It works after
// ctx has ended.
func (f *Fence) Release(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), revokeTimeout)
	defer cancel()
	inTerm := []clientv3.Cmp{clientv3.Compare(clientv3.ModRevision(f.key), "=", f.revision)}
	if _, err := f.store.commit(ctx, "delete "+f.key, ErrNotLeader, inTerm, clientv3.OpDelete(f.key)); err != nil {
		f.store.logger.Debug("dispatcher's record not deleted", "error", err)
	}
}
