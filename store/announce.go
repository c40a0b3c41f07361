// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"fmt"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// CreateModels writes those of the records that do not exist yet. It uses few transactions, because
// every revision makes the coordinators go through all models.
func CreateModels(ctx context.Context, s *Store, records []*distorchv1.ModelRecord) error {
	batch, size := map[string]string{}, 0
	for _, r := range records {
		key := ModelKey(r.GetId())
		raw, err := key.encode(r)
		if err != nil {
			return err
		}
		if len(batch) == maxBatch || size+len(raw) > maxValueBytes {
			if err := s.createMissing(ctx, batch); err != nil {
				return err
			}
			batch, size = map[string]string{}, 0
		}
		batch[key.name], size = raw, size+len(raw)
	}
	return s.createMissing(ctx, batch)
}

// createMissing writes the values whose keys do not exist. It deletes the others from values.
func (s *Store) createMissing(ctx context.Context, values map[string]string) error {
	ctx, cancel := s.call(ctx)
	defer cancel()
	for len(values) > 0 {
		var absent []clientv3.Cmp
		var puts, gets []clientv3.Op
		for key, raw := range values {
			absent = append(absent, clientv3.Compare(clientv3.CreateRevision(key), "=", 0))
			puts, gets = append(puts, clientv3.OpPut(key, raw)), append(gets, clientv3.OpGet(key, clientv3.WithKeysOnly()))
		}
		resp, err := s.client.Txn(ctx).If(absent...).Then(puts...).Else(gets...).Commit()
		if err != nil {
			return fmt.Errorf("write %d model records: %w", len(values), explain(err))
		}
		if resp.Succeeded {
			return nil
		}
		for _, r := range resp.Responses {
			for _, kv := range r.GetResponseRange().GetKvs() {
				delete(values, string(kv.Key))
			}
		}
	}
	return nil
}

// PutHolders is PutLeased for many holder records, in few transactions.
func PutHolders(ctx context.Context, l *Lease, holders []*distorchv1.HolderRecord) error {
	var keys []string
	for _, h := range holders {
		key := HolderKey(h.GetModel(), h.GetNode())
		raw, err := key.encode(h)
		if err != nil {
			return err
		}
		l.mu.Lock()
		l.want[key.name] = raw
		l.mu.Unlock()
		keys = append(keys, key.name)
	}
	for some := range slices.Chunk(keys, maxBatch) {
		for _, key := range l.writeBatch(ctx, some) {
			if err := l.put(ctx, key); err != nil {
				for _, key := range keys {
					l.markPending(key)
				}
				return err
			}
		}
	}
	return nil
}

// DeleteStaleHolders deletes the node's holder records that are not in the lease's set. A process that
// crashed leaves its records behind until its lease expires, and their files may have changed since.
func DeleteStaleHolders(ctx context.Context, l *Lease, node string) error {
	ctx, cancel := l.store.call(ctx)
	defer cancel()
	prefix := root + kindHolders + "/"
	resp, err := l.store.client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return fmt.Errorf("list the holders: %w", explain(err))
	}
	if err := l.enter(ctx, prefix); err != nil {
		return err
	}
	defer l.leave()
	var stale []clientv3.Op
	l.mu.Lock()
	for _, kv := range resp.Kvs {
		key := string(kv.Key)
		if _, isWanted := l.want[key]; !isWanted && !l.taken && owns(node, key) {
			stale = append(stale, clientv3.OpDelete(key))
		}
	}
	l.mu.Unlock()
	for batch := range slices.Chunk(stale, maxBatch) {
		if _, err := l.store.commit(ctx, "delete stale holders", ErrConflict, nil, batch...); err != nil {
			return err
		}
	}
	return nil
}
