// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"errors"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// An etcd that ends for a reason of its own was not removed: its coordinator does not
// join again.
func TestEndedIsNotRemoved(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	second := b.joined(t, "second", filepath.Join(t.TempDir(), "2"), b.etcd)
	port := errors.New("its port is closed")
	if err := second.stopCause(port); !errors.Is(err, port) {
		t.Errorf("of a port: %v", err)
	}
	second.onFatal("write the log: no space left on device")
	select {
	case <-second.Done():
	case <-time.After(time.Minute):
		t.Fatal("Done is still open after a fatal error")
	}
	for range 2 {
		if err := second.Ended(); errors.Is(err, ErrRemoved) || !strings.Contains(err.Error(), "the disk is full") {
			t.Errorf("of a full disk: %v", err)
		}
	}
}
