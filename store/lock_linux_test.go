// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"go.etcd.io/bbolt"
	"golang.org/x/sys/unix"
)

// This is the system call of the released versions, whatever a newer etcd does.
func TestLockExcludesOpenFileDescriptionLocks(t *testing.T) {
	checkExclusion(t, func(path string) (io.Closer, error) {
		f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o600)
		if err != nil {
			return nil, err
		}
		if err := unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: unix.F_WRLCK}); err != nil {
			return nil, errors.Join(err, f.Close())
		}
		return f, nil
	})
}

// inheritFile duplicates this process's descriptor of a file until the test ends, as a fork does.
func inheritFile(t *testing.T, path string) {
	t.Helper()
	file, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	links, _ := filepath.Glob("/proc/self/fd/*")
	for _, link := range links {
		if target, err := os.Stat(link); err != nil || !os.SameFile(file, target) {
			continue
		}
		fd, _ := strconv.Atoi(filepath.Base(link))
		duplicate, err := unix.Dup(fd)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { unix.Close(duplicate) })
		return
	}
	t.Fatalf("%s is not open", path)
}

func TestCloseReleasesInheritedLock(t *testing.T) {
	path := filepath.Join(t.TempDir(), "etcd.lock")
	for range 2 {
		lock, err := Lock(path)
		if err != nil {
			t.Fatal(err)
		}
		inheritFile(t, path)
		if err := lock.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

func TestViewDatabaseReleasesInheritedLock(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	openForWriting := func() {
		db, err := bbolt.Open(path, 0o600, &bbolt.Options{Timeout: 1})
		if err != nil {
			t.Fatal(err)
		}
		db.Close()
	}
	openForWriting()
	if err := viewDatabase(path, func(*bbolt.Tx) error { inheritFile(t, path); return nil }); err != nil {
		t.Fatal(err)
	}
	openForWriting()
}
