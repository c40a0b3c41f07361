// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/etcd/server/v3/storage/wal/walpb"

	"github.com/distorch/distorch/internal/base/dirlist"
	"github.com/distorch/distorch/internal/base/wholefile"
)

// DamagedError says that an embedded server's data cannot be read.
type DamagedError struct {
	Dir string
	Err error
}

func (e *DamagedError) Error() string {
	return fmt.Sprintf("the cluster's state in %s is damaged: %v", e.Dir, e.Err)
}

func (e *DamagedError) Unwrap() error { return e.Err }

// boltTimeout is for a file that another process has open.
const boltTimeout = 5 * time.Second

// rebuildDatabase has etcd rebuild the database from its write-ahead log, if the log is complete. After some
// ten thousand writes the log starts at a snapshot instead.
func rebuildDatabase(dir string) bool {
	if len(dirlist.Find(filepath.Join(dir, "member", "snap"), "", ".snap")) > 0 {
		return false
	}
	logs := filepath.Join(dir, "member", "wal")
	if !hasLogHeader(filepath.Join(logs, firstLog)) {
		return false
	}
	if _, err := wal.Verify(nil, logs, &walpb.Snapshot{}); err != nil {
		return false
	}
	if checkLogsWhole(dir, listLogs(dir)) != nil {
		return false
	}
	db := filepath.Join(dir, "member", "snap", "db")
	return wholefile.Rename(db, db+".damaged") == nil
}

// moveDamagedData renames a damaged data directory, so that it is kept but not used.
func moveDamagedData(dir string) error {
	return wholefile.Rename(dir, dir+".damaged-"+time.Now().UTC().Format("20060102-150405"))
}

const firstLog = "0000000000000000-0000000000000000.wal"

// listLogs returns the paths of a member's write-ahead logs, the oldest first.
func listLogs(dir string) []string {
	return dirlist.Find(filepath.Join(dir, "member", "wal"), "", ".wal")
}

// checkIntegrity reads all files that etcd would read later, when damage would end or block the process.
func checkIntegrity(dir string) error {
	logs := listLogs(dir)
	path := filepath.Join(dir, "member", "snap", "db")
	for _, file := range append(slices.Clone(logs), path) { // after a start under sudo nothing is damaged
		f, err := os.OpenFile(file, os.O_RDWR, 0)
		if errors.Is(err, fs.ErrPermission) {
			return fmt.Errorf("start etcd in %s: %w; it belongs to another user", dir, err)
		}
		if err == nil {
			_ = f.Close() //nolint:errcheck // nothing was written
		}
	}
	if len(logs) == 1 && !hasLogHeader(logs[0]) { // etcd would cut it off there, and panic
		return &DamagedError{dir, fmt.Errorf("%s: it has no valid write-ahead log header", logs[0])}
	}
	if info, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) || err == nil && info.Size() == 0 {
		return checkLogsWhole(dir, logs) // etcd makes the database from its log
	}
	applied, members, err := readThrough(path)
	if err != nil {
		return &DamagedError{dir, fmt.Errorf("%s: %w", path, err)}
	}
	if len(logs) == 0 && applied > 0 {
		return &DamagedError{dir, fmt.Errorf("its log is missing in %s", filepath.Join(dir, "member", "wal"))}
	}
	scan, err := scanLogs(logs)
	if err != nil {
		return fmt.Errorf("start etcd in %s: %w", dir, err)
	}
	switch {
	case scan.lastIndex >= applied:
		return nil
	case members > 1: // a follower may apply entries before it logs them, and its leader sends them again
		return checkLogsWhole(dir, logs)
	}
	// etcd would number new writes as applied ones, and skip them.
	return &DamagedError{dir, fmt.Errorf("%w: it can be read up to entry %d, and the database has applied %d", errLogDamaged, scan.lastIndex, applied)}
}

// errLogDamaged marks damage of the log, from which the database must not be rebuilt.
var errLogDamaged = errors.New("the write-ahead log is damaged")

// checkLogsWhole returns a *DamagedError if a database that is made from the logs would lack writes.
func checkLogsWhole(dir string, logs []string) error {
	for _, log := range logs {
		if !isLogWhole(log) {
			return &DamagedError{dir, fmt.Errorf("%w: %s has records after an unreadable one", errLogDamaged, log)}
		}
	}
	return nil
}

// hasLogHeader reports whether a file starts with the first record of a write-ahead log: eight bytes of length,
// then the type, which is a checksum.
func hasLogHeader(path string) bool {
	f, err := os.Open(path)
	if err != nil {
		return false
	}
	defer f.Close()
	var head [10]byte
	_, err = io.ReadFull(f, head[:])
	return err == nil && head[8] == 0x08 && head[9] == 0x04
}

// viewDatabase reads etcd's database file in a read-only transaction. It returns an error instead of
// crashing if the file is corrupt.
func viewDatabase(path string, read func(*bbolt.Tx) error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true)) // a truncated file faults in its mapping
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("a database page is corrupt: %v", p)
		}
	}()
	var file *os.File
	open := func(name string, flag int, mode fs.FileMode) (_ *os.File, err error) {
		file, err = os.OpenFile(name, flag, mode)
		return file, err
	}
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, Timeout: boltTimeout, OpenFile: open})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	defer unlock(file) // bbolt unlocks only writable databases; see lockedFile.Close
	return db.View(read)
}

// readThrough reads every record of a database. It returns the index of the last applied log entry, and the
// number of etcd's members.
func readThrough(path string) (applied uint64, members int, err error) {
	err = viewDatabase(path, func(tx *bbolt.Tx) error {
		if bucket := tx.Bucket([]byte("members")); bucket != nil {
			members = bucket.Stats().KeyN
		}
		if meta := tx.Bucket([]byte("meta")); meta != nil {
			if v := meta.Get([]byte("consistent_index")); len(v) == 8 {
				applied = binary.BigEndian.Uint64(v)
			}
		}
		return tx.ForEach(func(_ []byte, b *bbolt.Bucket) error {
			return b.ForEach(func(_, _ []byte) error { return nil })
		})
	})
	return applied, members, err
}

// isDamageError reports whether etcd failed to start because of its files. The error may be only a message of
// etcd's logger.
func isDamageError(err error) bool {
	text := err.Error()
	for _, of := range []string{"walpb: ", "wal: ", "snap: ", "failed to open database", "recover v3 backend from snapshot", "failed to open WAL", "failed to read WAL", "failed to find database snapshot file"} {
		if strings.Contains(text, of) {
			return true
		}
	}
	return false
}
