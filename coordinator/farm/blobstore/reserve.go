// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
)

const (
	// maxReserve is the free space that writes leave on the disk. etcd is on the same disk, and stops
	// for good if it cannot write. A small disk keeps a quarter of its size.
	maxReserve = 256 << 20
	// maxOutcomeBytes is the size of the largest blob that may use the reserve.
	maxOutcomeBytes = 1 << 20
	// spaceCheckBytes is the number of bytes that a write may add before it reads the free space again.
	spaceCheckBytes = 1 << 20
)

// spaceReader returns the free and the total bytes of the disk that holds dir.
type spaceReader func(dir string) (free, total int64, err error)

// isOutcome reports whether a blob is a small record that the queue must write to end a prompt or to
// evict a file. Such blobs may use half of the reserve, so that a full disk does not stop the queue.
func isOutcome(key string, size int64) bool {
	prefixes := []string{HistoryPrefix, BatchPrefix, FilesPrefix + RecordFolder, FilesPrefix + TombstoneFolder}
	return size >= 0 && size <= maxOutcomeBytes &&
		slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(key, prefix) })
}

// reserveError means that a write would enter the reserve. Its fields are in bytes.
type reserveError struct {
	free, reserve int64
	usable        int64 // for the whole blob; negative if other data has entered the reserve
}

// MissingBytes returns how many bytes must be deleted before a blob of the given size fits, after its
// write has failed with err. It returns size if the store does not know its free space.
func MissingBytes(err error, size int64) int64 {
	refusal, _ := errors.AsType[reserveError](err)
	return size - refusal.usable
}

func (e reserveError) Error() string {
	return fmt.Sprintf("%d MiB are free, and %d MiB are reserved for etcd", e.free>>20, e.reserve>>20)
}

// reserveGuard is a writer that stops before the reserve, even if the content's size is unknown or
// other writers use the same disk.
type reserveGuard struct {
	w         io.Writer
	dir       string
	readSpace spaceReader
	isOutcome bool
	allowance int64 // bytes that may be written before the next check
	written   int64
}

// check returns a reserveError unless size more bytes fit. If the free space is unknown, they fit.
func (g *reserveGuard) check(size int64) error {
	g.allowance = spaceCheckBytes
	if free, total, err := g.readSpace(g.dir); err == nil && total > 0 {
		reserve := min(maxReserve, total/4)
		usable := free - reserve
		if g.isOutcome {
			usable += reserve / 2
		}
		if usable < max(size, 0) {
			return reserveError{free: free, reserve: reserve, usable: usable + g.written}
		}
		g.allowance = min(g.allowance, usable)
	}
	return nil
}

func (g *reserveGuard) Write(p []byte) (int, error) {
	if int64(len(p)) > g.allowance {
		if err := g.check(int64(len(p))); err != nil {
			return 0, err
		}
	}
	g.allowance -= int64(len(p))
	g.written += int64(len(p))
	return g.w.Write(p)
}
