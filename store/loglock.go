// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"fmt"
	"os"
	"runtime"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"
)

// awaitUnlockedLogs waits until no process locks a write-ahead log in dir. etcd would fail at once, with an
// error that looks like damage. A child process holds its parent's locks from fork until exec, so a log can
// be locked briefly after etcd has closed it.
func awaitUnlockedLogs(ctx context.Context, dir string) error {
	ctx, cancel := context.WithTimeout(ctx, boltTimeout)
	defer cancel()
	for _, log := range listLogs(dir) {
		unlocked := make(chan struct{})
		go func() {
			defer close(unlocked)
			if lock, err := fileutil.LockFile(log, os.O_WRONLY, 0); err == nil { // checkIntegrity reports an unreadable log
				_ = lockedFile{lock.File}.Close() //nolint:errcheck // nothing was written
			}
		}()
		select {
		case <-unlocked:
		case <-ctx.Done():
			return fmt.Errorf("start etcd: lock %s: %w; stop that process (%w)", log, ErrInUse, ctx.Err())
		}
	}
	return nil
}

// etcdPurgesLogs is false on Windows. etcd does not notice its own locks there, and would delete write-ahead logs
// that its next start needs.
const etcdPurgesLogs = runtime.GOOS != "windows"

// purgeLogs deletes the oldest write-ahead logs of a running etcd, which locks those that it needs.
// It does nothing where etcd purges them. The next start tries again after a failure.
func purgeLogs(dir string, keep int) {
	if etcdPurgesLogs {
		return
	}
	logs := listLogs(dir)
	for _, log := range logs[:max(0, len(logs)-keep)] {
		if lock, err := Lock(log); err != nil || lock.Close() != nil || os.Remove(log) != nil {
			return
		}
	}
}
