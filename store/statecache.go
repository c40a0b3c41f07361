// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// stateRead is the records of the whole state at one revision. It is immutable.
//
// One prompt of a client reads the state dozens of times, and the model records with their graphs
// are most of its bytes. They are therefore decoded only once, and are transferred only after a write
// that WatchState has not received yet.
type stateRead struct {
	revision int64
	others   map[string]*mvccpb.KeyValue // all records but the models, by key
	models   map[string]decodedModel     // by id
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
	next := &stateRead{revision: resp.Header.Revision, others: map[string]*mvccpb.KeyValue{}, models: map[string]decodedModel{}}
	for _, kv := range resp.Kvs {
		id, isModel := modelOfKey(string(kv.Key))
		if !isModel {
			next.others[string(kv.Key)] = kv
			continue
		}
		m, isKnown := last.models[id]
		if !isKnown || m.entry.Revision != kv.ModRevision || !bytes.Equal(m.encoded, kv.Value) {
			m.encoded = kv.Value
			if m.entry, err = decode[*distorchv1.ModelRecord](kv); err != nil {
				return nil, err
			}
		}
		next.models[id] = m
	}
	s.lastRead.Store(next)
	return next, nil
}

// modelOfKey returns the id in the key of a model record.
func modelOfKey(key string) (id string, isModel bool) {
	p := parts(key)
	return p[len(p)-1], len(p) == 2 && p[0] == kindModels
}

// advance returns the records after a batch of a watch. st is the state after that batch.
func (r *stateRead) advance(b batch, st *State) *stateRead {
	next := &stateRead{revision: b.revision, others: map[string]*mvccpb.KeyValue{}, models: map[string]decodedModel{}}
	if !b.reset {
		maps.Copy(next.others, r.others)
		maps.Copy(next.models, r.models)
	}
	for _, key := range b.deleted {
		if id, isModel := modelOfKey(key); isModel {
			delete(next.models, id)
		}
		delete(next.others, key)
	}
	for _, kv := range b.put {
		if id, isModel := modelOfKey(string(kv.Key)); isModel {
			next.models[id] = decodedModel{kv.Value, st.Models[id]}
		} else {
			next.others[string(kv.Key)] = kv
		}
	}
	return next
}

// state returns a new State, which shares only the model records with other states.
func (r *stateRead) state() (*State, error) {
	st := newState()
	st.Revision = r.revision
	for id, m := range r.models {
		st.Models[id] = m.entry
	}
	for key, kv := range r.others {
		if _, err := st.apply(key, kv); err != nil {
			return nil, err
		}
	}
	return st, nil
}
