// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"
)

func TestLockedLogIsNotDamaged(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "etcd")
	logs := filepath.Join(dir, "member", "wal")
	if err := os.MkdirAll(logs, 0o700); err != nil {
		t.Fatal(err)
	}
	lock, err := Lock(filepath.Join(logs, firstLog))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if _, err := StartEmbedded(ctx, EmbeddedConfig{Dir: dir, Address: "127.0.0.1:0"}); !errors.Is(err, ErrInUse) {
		t.Errorf("with a locked log: %v, want ErrInUse", err)
	}
	waited := make(chan error)
	go func() { waited <- awaitUnlockedLogs(t.Context(), dir) }()
	if err := errors.Join(lock.Close(), <-waited); err != nil {
		t.Errorf("after the lock is released: %v", err)
	}
}
