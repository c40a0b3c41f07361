// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// leaderLockFile is the locked file in which a process records the lease of its leadership. The lock ends with
// the process. The next process to get it therefore knows that the previous leader is dead, and revokes its
// lease instead of waiting for it to expire.
type leaderLockFile struct{ file *lockedFile }

// openLeaderLockFile returns a value without a file if another process holds the lock.
func openLeaderLockFile(path string) (leaderLockFile, error) {
	if path == "" {
		return leaderLockFile{}, nil
	}
	f, err := openLocked(path)
	if errors.Is(err, ErrInUse) {
		return leaderLockFile{}, nil
	}
	if err != nil {
		return leaderLockFile{}, fmt.Errorf("open the leader lock file: %w", err)
	}
	return leaderLockFile{f}, nil
}

// leaseDigits is the length of a lease's id in hex, the file's whole content.
const leaseDigits = 16

// lastLease returns the lease that was recorded last, or 0 if there is none or the record is incomplete.
func (e leaderLockFile) lastLease() clientv3.LeaseID {
	if e.file == nil {
		return 0
	}
	var b [leaseDigits]byte
	n, _ := e.file.ReadAt(b[:], 0) //nolint:errcheck // what cannot be read is no lease
	id, err := strconv.ParseInt(strings.TrimSpace(string(b[:n])), 16, 64)
	if err != nil || n < leaseDigits {
		return 0
	}
	return clientv3.LeaseID(id)
}

// recordLease records a lease and syncs the file, so that the record survives a power cut.
func (e leaderLockFile) recordLease(id clientv3.LeaseID) error {
	if e.file == nil {
		return nil
	}
	_, err := e.file.WriteAt(fmt.Appendf(nil, "%0*x", leaseDigits, int64(id)), 0)
	return errors.Join(err, e.file.Sync())
}

func (e leaderLockFile) close() error {
	if e.file == nil {
		return nil
	}
	return e.file.Close()
}

// takeOverLeadership revokes the leadership of the previous process and records the lease of this one.
func (s *Store) takeOverLeadership(ctx context.Context, lease clientv3.LeaseID) {
	if last := s.leaderLock.lastLease(); last != 0 {
		cctx, cancel := s.call(ctx)
		defer cancel()
		switch _, err := s.client.Revoke(cctx, last); {
		case err == nil:
			s.logger.Info("took over leadership from the previous process")
		case !errors.Is(err, rpctypes.ErrLeaseNotFound):
			s.logger.Warn("cannot revoke the previous leader's lease, waiting for it to expire", "error", explain(err))
		}
	}
	if err := s.leaderLock.recordLease(lease); err != nil {
		s.logger.Warn("cannot write the leader lock file, so a restart after a crash will wait for the lease", "error", err)
	}
}
