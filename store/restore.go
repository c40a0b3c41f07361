// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	cryptorand "crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/etcdutl/v3/snapshot"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
)

// A restore skips a random number of revisions in this range. Nodes keep running through a restore, and
// must never find a revision or an epoch that they know with another meaning. A restore into an empty
// directory cannot know about earlier restores, and the clock may be wrong, so only chance separates them.
const (
	minSkippedRevisions = 1_000_000_000 // more than a cluster writes between a backup and its restore
	maxSkippedRevisions = 100 * minSkippedRevisions
)

// restoredKey is written by each restore. Only its revision matters.
func restoredKey() Key[*emptypb.Empty] { return newKey[*emptypb.Empty](kindOwner, "restored") }

// RestoreOver creates the data directory of an embedded server from a file that Snapshot wrote. dir must be
// empty or missing. Call Renew before any other client uses the server.
//
// Revisions continue far above those of the snapshot and of the replaced state. All earlier ones are
// compacted, so that watchers list their records again. See staleWatchStream for watchers that are ahead.
func RestoreOver(replaced Revocations, dir, file, cluster string, logger *slog.Logger) (err error) {
	if logger == nil {
		logger = slog.New(slog.DiscardHandler)
	}
	if held, err := os.ReadDir(dir); err == nil && len(held) > 0 {
		return fmt.Errorf("restore etcd's snapshot: %s holds a state already; move it away first", dir)
	}
	defer func() {
		if p := recover(); p != nil { // etcd panics on a file that is not a database
			err = fmt.Errorf("%v", p)
		}
		if err != nil {
			err = fmt.Errorf("restore etcd's snapshot %s: %w", file, errors.Join(diskError(err), os.RemoveAll(dir)))
		}
	}()
	_, revision, err := readRecords(file)
	if err != nil {
		return err
	}
	skipped := max(0, replaced.revision-revision) + minSkippedRevisions + rand.Int64N(maxSkippedRevisions-minSkippedRevisions)
	return snapshot.NewV3(zapTo(logger, nil)).Restore(snapshot.RestoreConfig{
		SnapshotPath: file, OutputDataDir: dir, Name: memberName,
		PeerURLs: []string{unusedPeerURL}, InitialCluster: memberName + "=" + unusedPeerURL, InitialClusterToken: cluster,
		RevisionBump: uint64(skipped), MarkCompacted: true,
	})
}

// Renew prepares a restored state for use. It ends every lease, forgets the other coordinators, and gives
// every plan an epoch that no agent has seen. Running nodes register again, all join tokens and
// links to the page become invalid, and no coordinator leads.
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
	if _, err := s.commit(ctx, "delete the links to the page", ErrConflict, nil, clientv3.OpDelete(Codes().name, clientv3.WithPrefix())); err != nil {
		return err
	}
	restored, err := Put(ctx, s, restoredKey(), &emptypb.Empty{})
	if err != nil {
		return err
	}
	return s.renewEpochs(ctx, uint64(restored))
}

// renewEpochs continues each deployment's epochs at the revision of the restore. Each epoch takes a
// write, so epochs never overtake revisions, and they are unique wherever revisions are.
//
// A deployment without a plan starts at epoch 1, which agents may hold. It gets a new id instead.
func (s *Store) renewEpochs(ctx context.Context, revision uint64) error {
	st, err := s.ReadState(ctx)
	if err != nil {
		return err
	}
	for name, e := range st.Plans {
		plan := proto.CloneOf(e.Value)
		plan.Epoch = revision
		if _, err := Put(ctx, s, PlanKey(name), plan); err != nil {
			return err
		}
	}
	for name, e := range st.Nexts {
		next := proto.CloneOf(e.Value)
		next.Epoch = revision + 1
		if _, err := Put(ctx, s, NextKey(name), next); err != nil {
			return err
		}
	}
	for name, e := range st.Specs {
		if _, isPlanned := st.Plans[name]; isPlanned {
			continue
		}
		spec := proto.CloneOf(e.Value)
		var id [16]byte
		if _, err := cryptorand.Read(id[:]); err != nil {
			return fmt.Errorf("generate a deployment id: %w", err)
		}
		spec.Id = hex.EncodeToString(id[:])
		if _, err := Put(ctx, s, SpecKey(name), spec); err != nil {
			return err
		}
	}
	return nil
}
