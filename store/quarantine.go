// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// noPeer is in the place of the peer where a node itself is to blame.
const noPeer = "-"

// BlameKey says that a node, or the way from it to a peer, cannot be used for a while, or
// that no other gives it the files of a model or LoRA, or that it could not load a next plan
// of a deployment, whose id is in the peer's place then; write it with PutFor.
func BlameKey(node, peer string) Key[*distorchv1.BlameRecord] {
	return newKey[*distorchv1.BlameRecord](kindQuarantines, node, PeerPart(peer))
}

// PeerPart is the peer's part of a blame's key.
func PeerPart(peer string) string { return cmp.Or(peer, noPeer) }

// copied is in front of the id of a model or LoRA in Observed.file.
const copied = "copied "

// CopiedFile is Observed.file of a model or LoRA that no other node gives.
func CopiedFile(id string) string { return copied + id }

// CopiedID is the id in what CopiedFile gives; false for the state of a node's own file.
func CopiedID(file string) (id string, ok bool) { return strings.CutPrefix(file, copied) }

// PutFor writes a record, whatever was there, that goes away when its time is up.
func PutFor[T proto.Message](ctx context.Context, s *Store, key Key[T], value T, ttl time.Duration) error {
	raw, err := key.encode(value)
	if err != nil {
		return err
	}
	ctx, cancel := s.call(ctx)
	defer cancel()
	lease, err := s.client.Grant(ctx, max(1, int64(ttl/time.Second)))
	if err != nil {
		return fmt.Errorf("write %s: make a lease: %w", key, explain(err))
	}
	if _, err := s.client.Put(ctx, key.name, raw, clientv3.WithLease(lease.ID)); err != nil {
		return fmt.Errorf("write %s: %w", key, explain(err))
	}
	return nil
}
