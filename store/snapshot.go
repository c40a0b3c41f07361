// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"

	"go.etcd.io/bbolt"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/etcdutl/v3/snapshot"
	"google.golang.org/protobuf/proto"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// revisionBump is more than any cluster writes between a snapshot and its
	// restoring, so that no revision means two things to those who watched.
	revisionBump = 1_000_000_000
	// epochBump does the same for plans: an agent that holds a stage of an epoch
	// keeps it when a plan of the same epoch comes.
	epochBump = 1 << 20
)

// Snapshot writes the whole state, at one revision, to w: etcd's database and
// its checksum, as `etcdctl snapshot save` does. It is for a coordinator.
func (s *Store) Snapshot(ctx context.Context, w io.Writer) (err error) {
	r, err := s.client.Snapshot(ctx)
	if err != nil {
		return fmt.Errorf("read etcd's snapshot: %w", explain(err))
	}
	defer func() { err = errors.Join(err, r.Close()) }()
	if _, err := io.Copy(w, r); err != nil {
		return fmt.Errorf("read etcd's snapshot: %w", explain(err))
	}
	return nil
}

// Rescue writes what a stopped server has in its directory as Snapshot does, whether or
// not the other members are there. A process that was killed may lack its last writes.
func Rescue(dir string, w io.Writer) (err error) {
	path := filepath.Join(dir, "member", "snap", "db")
	sum := sha256.New()
	err = viewDatabase(path, func(tx *bbolt.Tx) error {
		_, err := tx.WriteTo(io.MultiWriter(w, sum))
		return err
	})
	if err == nil {
		_, err = w.Write(sum.Sum(nil))
	}
	if err != nil {
		return fmt.Errorf("read %s: %w", path, err)
	}
	return nil
}

// Restore makes the data directory of an embedded server from the file that
// Snapshot wrote. Revisions go on far behind those of the snapshot, and all
// before is compacted, so that whoever watched the old server reads everything
// again. Dir must be empty or missing. Call Renew before anybody else uses the server.
func Restore(dir, file, cluster string, logger *slog.Logger) (err error) {
	if logger == nil {
		logger = slog.New(slog.DiscardHandler)
	}
	if held, err := os.ReadDir(dir); err == nil && len(held) > 0 {
		return fmt.Errorf("restore etcd's snapshot: %s holds a state already; move it away first", dir)
	}
	defer func() {
		if p := recover(); p != nil { // as etcd does with a database that is none
			err = fmt.Errorf("%v", p)
		}
		if err != nil {
			err = fmt.Errorf("restore etcd's snapshot %s: %w", file, errors.Join(diskError(err), os.RemoveAll(dir)))
		}
	}()
	return snapshot.NewV3(zapTo(logger, nil)).Restore(snapshot.RestoreConfig{
		SnapshotPath: file, OutputDataDir: dir, Name: memberName,
		PeerURLs: []string{unusedPeerURL}, InitialCluster: memberName + "=" + unusedPeerURL, InitialClusterToken: cluster,
		RevisionBump: revisionBump, MarkCompacted: true,
	})
}

// Renew ends every lease of a restored state, forgets the other coordinators, and
// gives every plan an epoch that no agent has seen. Nodes that run register again; join
// tokens, used since or not, are void; nobody leads.
func (s *Store) Renew(ctx context.Context) error {
	leases, err := s.client.Leases(ctx)
	if err != nil {
		return fmt.Errorf("list leases: %w", explain(err))
	}
	for _, l := range leases.Leases {
		if _, err := s.client.Revoke(ctx, l.ID); err != nil {
			return fmt.Errorf("end lease %x: %w", l.ID, explain(err))
		}
	}
	if _, err := s.commit(ctx, "forget the other coordinators", ErrConflict, nil, clientv3.OpDelete(Coordinators().name, clientv3.WithPrefix())); err != nil {
		return err
	}
	plans, err := List(ctx, s, Plans())
	if err != nil {
		return err
	}
	for _, p := range plans.Entries {
		next, ok := proto.Clone(p.Value).(*distorchv1.Plan)
		if !ok {
			return fmt.Errorf("renew %s: cannot copy the plan", p.Key)
		}
		next.Epoch += epochBump
		raw, err := encode(p.Key, next)
		if err != nil {
			return err
		}
		if _, err := s.commit(ctx, "renew "+p.Key, ErrConflict, nil, clientv3.OpPut(p.Key, raw)); err != nil {
			return err
		}
	}
	return nil
}
