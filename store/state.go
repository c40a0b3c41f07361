// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"fmt"
	"maps"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// NodeOf names what one node says of a model or a deployment.
type NodeOf struct {
	Of   string // model id or deployment name
	Node string
}

// State is everything that the control plane decides from, at one revision.
// A State that was handed out is never changed.
type State struct {
	Revision int64
	Nodes    map[string]Entry[*distorchv1.NodeRecord]
	Links    map[string]Entry[*distorchv1.LinkRecord]
	Models   map[string]Entry[*distorchv1.ModelRecord]
	Holders  map[NodeOf]Entry[*distorchv1.HolderRecord]
	Specs    map[string]Entry[*distorchv1.DeploymentSpec]
	Plans    map[string]Entry[*distorchv1.Plan]
	Observed map[NodeOf]Entry[*distorchv1.Observed]
	Names    map[string]Entry[*wrapperspb.StringValue] // the hash of the key that has a node's name
	Left     map[string]Entry[*distorchv1.LeftRecord]
	Cordons  map[string]Entry[*distorchv1.CordonRecord]
	Blames   map[NodeOf]Entry[*distorchv1.BlameRecord] // Of a node, by the peer that it does not reach
	Nexts    map[string]Entry[*distorchv1.Plan]
	Claims   map[NodeOf]Entry[*distorchv1.ClaimRecord] // Of a cache entry, by coordinator
	Frees    map[string]Entry[*distorchv1.FreeRecord]

	ClientMachines map[string]Entry[*distorchv1.ClientMachine]   // by client
	FileNames      map[string]Entry[*distorchv1.FileNameHistory] // by kind of folder
	Copies         map[NodeOf]Entry[*distorchv1.BackgroundCopy]  // Of a model, by the receiving node
	CopyRequests   map[NodeOf]Entry[*distorchv1.CopyRequest]     // Of a list of files, by the receiving node
}

func newState() *State {
	return &State{
		Nodes:    map[string]Entry[*distorchv1.NodeRecord]{},
		Links:    map[string]Entry[*distorchv1.LinkRecord]{},
		Models:   map[string]Entry[*distorchv1.ModelRecord]{},
		Holders:  map[NodeOf]Entry[*distorchv1.HolderRecord]{},
		Specs:    map[string]Entry[*distorchv1.DeploymentSpec]{},
		Plans:    map[string]Entry[*distorchv1.Plan]{},
		Observed: map[NodeOf]Entry[*distorchv1.Observed]{},
		Names:    map[string]Entry[*wrapperspb.StringValue]{},
		Left:     map[string]Entry[*distorchv1.LeftRecord]{},
		Cordons:  map[string]Entry[*distorchv1.CordonRecord]{},
		Blames:   map[NodeOf]Entry[*distorchv1.BlameRecord]{},
		Nexts:    map[string]Entry[*distorchv1.Plan]{},
		Claims:   map[NodeOf]Entry[*distorchv1.ClaimRecord]{},
		Frees:    map[string]Entry[*distorchv1.FreeRecord]{},

		ClientMachines: map[string]Entry[*distorchv1.ClientMachine]{},
		FileNames:      map[string]Entry[*distorchv1.FileNameHistory]{},
		Copies:         map[NodeOf]Entry[*distorchv1.BackgroundCopy]{},
		CopyRequests:   map[NodeOf]Entry[*distorchv1.CopyRequest]{},
	}
}

// clone copies the maps; the records are shared and never written to.
func (st *State) clone() *State {
	return &State{
		Revision: st.Revision,
		Nodes:    maps.Clone(st.Nodes),
		Links:    maps.Clone(st.Links),
		Models:   maps.Clone(st.Models),
		Holders:  maps.Clone(st.Holders),
		Specs:    maps.Clone(st.Specs),
		Plans:    maps.Clone(st.Plans),
		Observed: maps.Clone(st.Observed),
		Names:    maps.Clone(st.Names),
		Left:     maps.Clone(st.Left),
		Cordons:  maps.Clone(st.Cordons),
		Blames:   maps.Clone(st.Blames),
		Nexts:    maps.Clone(st.Nexts),
		Claims:   maps.Clone(st.Claims),
		Frees:    maps.Clone(st.Frees),

		ClientMachines: maps.Clone(st.ClientMachines),
		FileNames:      maps.Clone(st.FileNames),
		Copies:         maps.Clone(st.Copies),
		CopyRequests:   maps.Clone(st.CopyRequests),
	}
}

// WatchState calls fn with the whole state, first as it is and then after every
// change, all of one transaction at once. It is for a coordinator: agents may
// not read everything. It ends like Watch.
func (s *Store) WatchState(ctx context.Context, fn func(*State) error) error {
	records := newStateRead()
	return s.follow(ctx, root, func(b batch) error {
		next, changed, err := records.advance(b)
		if err != nil {
			return err
		}
		records = next
		s.lastRead.Store(records)
		if !changed {
			return nil
		}
		return fn(records.state)
	})
}

// ReadState reads the whole state once. Callers share the result and its records, and must not change them.
func (s *Store) ReadState(ctx context.Context) (*State, error) {
	if err := s.lost(); err != nil {
		return nil, err
	}
	ctx, cancel := s.call(ctx)
	defer cancel()
	records, err := s.readRecords(ctx)
	if err != nil {
		return nil, err
	}
	return records.state, nil
}

func parts(key string) []string {
	return strings.Split(strings.TrimPrefix(key, root), "/")
}

// apply stores a key's record, or removes it if kv is nil. It ignores keys that are not part of a State.
func (st *State) apply(key string, kv *mvccpb.KeyValue) (known bool, err error) {
	p := parts(key)
	switch {
	case len(p) == 2 && p[0] == kindNodes:
		err = take(st.Nodes, p[1], kv)
	case len(p) == 2 && p[0] == kindLinks:
		err = take(st.Links, p[1], kv)
	case len(p) == 2 && p[0] == kindModels:
		err = take(st.Models, p[1], kv)
	case len(p) == 3 && p[0] == kindHolders:
		err = take(st.Holders, NodeOf{p[1], p[2]}, kv)
	case len(p) == 3 && p[0] == kindDeployments && p[2] == partSpec:
		err = take(st.Specs, p[1], kv)
	case len(p) == 3 && p[0] == kindDeployments && p[2] == partPlan:
		err = take(st.Plans, p[1], kv)
	case len(p) == 3 && p[0] == kindObserved:
		err = take(st.Observed, NodeOf{p[1], p[2]}, kv)
	case len(p) == 2 && p[0] == kindNames:
		err = take(st.Names, p[1], kv)
	case len(p) == 2 && p[0] == kindLeft:
		err = take(st.Left, p[1], kv)
	case len(p) == 2 && p[0] == kindCordons:
		err = take(st.Cordons, p[1], kv)
	case len(p) == 3 && p[0] == kindQuarantines:
		err = take(st.Blames, NodeOf{p[1], p[2]}, kv)
	case len(p) == 3 && p[0] == kindDeployments && p[2] == partNext:
		err = take(st.Nexts, p[1], kv)
	case len(p) == 3 && p[0] == kindClaims:
		err = take(st.Claims, NodeOf{p[1], p[2]}, kv)
	case len(p) == 2 && p[0] == kindFrees:
		err = take(st.Frees, p[1], kv)
	case len(p) == 2 && p[0] == kindMachines:
		err = take(st.ClientMachines, p[1], kv)
	case len(p) == 2 && p[0] == kindFileNames:
		err = take(st.FileNames, p[1], kv)
	case len(p) == 3 && p[0] == kindCopies:
		err = take(st.Copies, NodeOf{p[1], p[2]}, kv)
	case len(p) == 3 && p[0] == kindCopyRequests:
		err = take(st.CopyRequests, NodeOf{p[1], p[2]}, kv)
	default:
		return false, nil
	}
	return true, err
}

func take[K comparable, T proto.Message](m map[K]Entry[T], key K, kv *mvccpb.KeyValue) error {
	if kv == nil {
		delete(m, key)
		return nil
	}
	e, err := decode[T](kv)
	if err != nil {
		return err
	}
	m[key] = e
	return nil
}

// Lasting is the revision at which a record changed last that outlives its writer.
func (s *Store) Lasting(ctx context.Context) (int64, error) {
	ctx, cancel := s.call(ctx)
	defer cancel()
	resp, err := s.client.Get(ctx, root, clientv3.WithPrefix()) // keys alone come without their leases
	if err != nil {
		return 0, fmt.Errorf("read the cluster's state: %w", explain(err))
	}
	var last int64
	for _, kv := range resp.Kvs {
		if kv.Lease == 0 {
			last = max(last, kv.ModRevision)
		}
	}
	return last, nil
}
