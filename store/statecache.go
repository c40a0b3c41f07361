// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"bytes"
	"context"
	"fmt"
	"maps"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// stateRead is the whole state at one revision. It is immutable.
//
// One prompt of a client reads the state dozens of times. Each record is therefore decoded only once,
// and records are transferred only after a write that WatchState has not received yet.
type stateRead struct {
	state   *State
	encoded map[string]*mvccpb.KeyValue // the records of state, by key
}

func newStateRead() *stateRead { return &stateRead{newState(), map[string]*mvccpb.KeyValue{}} }

// readRecords returns the current records. It is linearizable, as it always asks etcd for its revision.
func (s *Store) readRecords(ctx context.Context) (*stateRead, error) {
	resp, err := s.client.Get(ctx, root, clientv3.WithPrefix(), clientv3.WithCountOnly())
	last := s.lastRead.Load()
	if last == nil {
		last = newStateRead()
	}
	if err == nil && resp.Header.Revision == last.state.Revision {
		return last, nil
	}
	if err == nil {
		resp, err = s.client.Get(ctx, root, clientv3.WithPrefix())
	}
	if err != nil {
		return nil, fmt.Errorf("read the cluster's state: %w", explain(err))
	}
	next, _, err := last.advance(last.findChanges(resp.Kvs, resp.Header.Revision))
	if err != nil {
		return nil, err
	}
	s.lastRead.Store(next)
	return next, nil
}

// findChanges returns the batch that turns r into all records of a revision.
func (r *stateRead) findChanges(all []*mvccpb.KeyValue, revision int64) batch {
	b, unseen := batch{revision: revision}, maps.Clone(r.encoded)
	for _, kv := range all {
		if old := unseen[string(kv.Key)]; old == nil || old.ModRevision != kv.ModRevision || !bytes.Equal(old.Value, kv.Value) {
			b.put = append(b.put, kv)
		}
		delete(unseen, string(kv.Key))
	}
	for key := range unseen {
		b.deleted = append(b.deleted, key)
	}
	return b
}

// advance returns the records after a batch, and whether the batch concerns a State.
func (r *stateRead) advance(b batch) (next *stateRead, changed bool, err error) {
	if b.reset {
		r, changed = newStateRead(), true
	}
	next = &stateRead{r.state.clone(), maps.Clone(r.encoded)}
	next.state.Revision = b.revision
	for _, key := range b.deleted {
		known, _ := next.state.apply(key, nil) // a removal decodes nothing
		changed = changed || known
		delete(next.encoded, key)
	}
	for _, kv := range b.put {
		known, err := next.state.apply(string(kv.Key), kv)
		if err != nil {
			return nil, false, err
		}
		if known {
			changed, next.encoded[string(kv.Key)] = true, kv
		}
	}
	return next, changed, nil
}
