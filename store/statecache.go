// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"bytes"
	"cmp"
	"context"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// stateRead is etcd's answer to one read of the whole state. It is immutable.
//
// One prompt of a client reads the state dozens of times, and the model records with their graphs
// are most of its bytes. They are therefore transferred only after a write, and decoded only once.
type stateRead struct {
	revision int64
	others   []*mvccpb.KeyValue      // all records but the models
	models   map[string]decodedModel // by id
}

type decodedModel struct {
	encoded []byte
	entry   Entry[*distorchv1.ModelRecord]
}

// readRecords returns the current records. It is linearizable, as it always asks etcd for its revision.
func (s *Store) readRecords(ctx context.Context) (*stateRead, error) {
	last := cmp.Or(s.lastRead.Load(), &stateRead{})
	resp, err := s.client.Get(ctx, root, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err == nil && resp.Header.Revision == last.revision {
		return last, nil
	}
	if err == nil {
		resp, err = s.client.Get(ctx, root, clientv3.WithPrefix())
	}
	if err != nil {
		return nil, fmt.Errorf("read the cluster's state: %w", explain(err))
	}
	next := &stateRead{revision: resp.Header.Revision, models: map[string]decodedModel{}}
	for _, kv := range resp.Kvs {
		p := parts(string(kv.Key))
		if len(p) != 2 || p[0] != kindModels {
			next.others = append(next.others, kv)
			continue
		}
		m, isKnown := last.models[p[1]]
		if !isKnown || m.entry.Revision != kv.ModRevision || !bytes.Equal(m.encoded, kv.Value) {
			m.encoded = kv.Value
			if m.entry, err = decode[*distorchv1.ModelRecord](kv); err != nil {
				return nil, err
			}
		}
		next.models[p[1]] = m
	}
	s.lastRead.Store(next)
	return next, nil
}

// state returns a new State, which shares only the model records with other states.
func (r *stateRead) state() (*State, error) {
	st := newState()
	st.Revision = r.revision
	for id, m := range r.models {
		st.Models[id] = m.entry
	}
	for _, kv := range r.others {
		if _, err := st.apply(string(kv.Key), kv); err != nil {
			return nil, err
		}
	}
	return st, nil
}
