// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math"
	"path/filepath"
	"slices"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// Revocations is the revocation list of a state that a restore replaces. The zero value is empty.
type Revocations struct {
	revision int64                                       // the state's last; 0: it was not read
	removed  map[string]Entry[*distorchv1.RemovedRecord] // by id
	clients  map[string]*distorchv1.ClientRecord         // by name
}

// ReadRevocations reads the database of a stopped embedded server. It needs no quorum and changes
// nothing.
func ReadRevocations(dir string) (Revocations, error) {
	path := filepath.Join(dir, "member", "snap", "db")
	records, revision, err := readRecords(path, Removed().name, Clients().name)
	if err != nil {
		return Revocations{}, fmt.Errorf("read %s: %w", path, err)
	}
	r := Revocations{revision: revision, removed: map[string]Entry[*distorchv1.RemovedRecord]{}, clients: map[string]*distorchv1.ClientRecord{}}
	for key, kv := range records {
		if Removed().match(key) {
			e, err := decode[*distorchv1.RemovedRecord](kv)
			if err != nil {
				return Revocations{}, err
			}
			r.removed[e.Part(1)] = e
			continue
		}
		e, err := decode[*distorchv1.ClientRecord](kv)
		if err != nil {
			return Revocations{}, err
		}
		r.clients[e.Part(1)] = e.Value
	}
	return r, nil
}

// readRecords returns the current records with one of the prefixes from etcd's database file, and
// its last revision. The bucket "key" holds all versions in order. A version's key is its revision
// in 17 bytes, followed by 't' for a deletion.
func readRecords(path string, prefixes ...string) (records map[string]*mvccpb.KeyValue, revision int64, err error) {
	const revisionBytes = 17
	records = map[string]*mvccpb.KeyValue{}
	err = viewDatabase(path, func(tx *bbolt.Tx) error {
		versions := tx.Bucket([]byte("key"))
		if versions == nil {
			return errors.New("the database has no records")
		}
		return versions.ForEach(func(at, value []byte) error {
			kv := &mvccpb.KeyValue{}
			if err := proto.Unmarshal(value, kv); err != nil || len(at) < revisionBytes {
				return fmt.Errorf("the record at revision %x is damaged", at)
			}
			revision = int64(binary.BigEndian.Uint64(at))
			if len(at) > revisionBytes {
				delete(records, string(kv.Key))
			} else if slices.ContainsFunc(prefixes, func(p string) bool { return bytes.HasPrefix(kv.Key, []byte(p)) }) {
				records[string(kv.Key)] = kv
			}
			return nil
		})
	})
	return records, revision, err
}

// AddRemoved adds members of which only the ids are known. They stay removed whenever they joined.
func (r *Revocations) AddRemoved(ids []string) {
	if r.removed == nil {
		r.removed = map[string]Entry[*distorchv1.RemovedRecord]{}
	}
	for _, id := range ids {
		if _, known := r.removed[id]; !known {
			r.removed[id] = Entry[*distorchv1.RemovedRecord]{Value: &distorchv1.RemovedRecord{}, Revision: math.MaxInt64}
		}
	}
}

// KeepRevocations applies r to a restored state, and returns the names of the nodes and clients
// that lose access by it. The coordinator with the id self is never removed. Records that are newer
// than r's state stay, because the backup may be the later of the two.
func (s *Store) KeepRevocations(ctx context.Context, r Revocations, self string) (nodes, clients []string, err error) {
	for _, id := range slices.Sorted(maps.Keys(r.removed)) {
		if id == self {
			continue
		}
		removal := r.removed[id] // A removal that a node has reported may name a join with a higher revision than its own.
		name, _, err := s.removeUnlessRejoined(ctx, id, removal.Value, max(removal.Revision, removal.Value.GetJoinedRevision()))
		if err != nil {
			return nil, nil, err
		}
		if name != "" {
			nodes = append(nodes, name)
		}
	}
	slices.Sort(nodes)
	all, err := List(ctx, s, Clients())
	if err != nil {
		return nil, nil, err
	}
	for _, e := range all.Entries {
		name := e.Part(1)
		if e.Revision > r.revision || bytes.Equal(r.clients[name].GetSecretHash(), e.Value.GetSecretHash()) {
			continue
		}
		if err := Delete(ctx, s, ClientKey(name), e.Revision); err != nil {
			return nil, nil, err
		}
		clients = append(clients, name)
	}
	return nodes, clients, nil
}

// Covers reports whether r's state is at least as new as the file that Snapshot wrote. Only then can
// it know the revocations that followed the snapshot.
func (r Revocations) Covers(snapshot string) (bool, error) {
	_, revision, err := readRecords(snapshot)
	if err != nil {
		return false, fmt.Errorf("read %s: %w", snapshot, err)
	}
	return r.revision > 0 && r.revision >= revision, nil
}

// SuspendUnconfirmed suspends each client's token of a restored state that does not work in the later
// state, and resumes the others. It deletes such a session instead, because a browser can sign in again.
// The zero value of later confirms no token.
func (s *Store) SuspendUnconfirmed(ctx context.Context, later Revocations) error {
	all, err := List(ctx, s, Clients())
	if err != nil {
		return err
	}
	for _, e := range all.Entries {
		key, known := ClientKey(e.Part(1)), later.clients[e.Part(1)]
		isUnconfirmed := known == nil || known.GetSuspended() || !bytes.Equal(known.GetSecretHash(), e.Value.GetSecretHash())
		switch {
		case isUnconfirmed && e.Value.GetSession():
			err = Delete(ctx, s, key, e.Revision)
		case isUnconfirmed != e.Value.GetSuspended():
			e.Value.Suspended = isUnconfirmed
			_, err = Update(ctx, s, key, e.Value, e.Revision)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
