// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"
)

func TestLockHasOneHolder(t *testing.T) {
	released := func(path string) (io.Closer, error) {
		return fileutil.TryLockFile(path, os.O_WRONLY|os.O_CREATE, 0o600)
	}
	for name, holder := range map[string]func(string) (io.Closer, error){"this version": Lock, "released version": released} {
		t.Run(name, func(t *testing.T) { checkExclusion(t, holder) })
	}
}

// checkExclusion checks that Lock and another locking function exclude each other until the holder closes the file.
func checkExclusion(t *testing.T, other func(path string) (io.Closer, error)) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "agent.lock")
	held, err := other(path)
	if err != nil {
		t.Fatal(err)
	}
	for range 2 { // a failed attempt must not release the lock
		if _, err := Lock(path); !errors.Is(err, ErrInUse) {
			t.Errorf("Lock of a locked file: %v, want ErrInUse", err)
		}
	}
	if leader, err := openLeaderLockFile(path); err != nil || leader.file != nil {
		t.Errorf("openLeaderLockFile of a locked file: %+v, %v, want neither a file nor an error", leader, err)
	}
	held.Close()
	if held, err = Lock(path); err != nil {
		t.Fatalf("Lock of a released file: %v", err)
	}
	defer held.Close()
	if _, err := other(path); err == nil {
		t.Error("the other function locked a file that Lock holds")
	}
}
