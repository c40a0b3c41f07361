// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"errors"
	"os"
	"testing"
	"time"
)

// A node's directory is distinguished from a coordinator's, and belongs to no cluster after Forget.
func TestForget(t *testing.T) {
	dir, err := OpenDir(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := dir.InitCluster(time.Now()); err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(dir.file(caKeyFile)); err != nil {
		t.Fatal(err)
	}
	if _, err := dir.CA(); !errors.Is(err, ErrNotJoined) {
		t.Errorf("authority of a node: %v", err)
	}
	if err := dir.Forget(); err != nil {
		t.Fatal(err)
	}
	if left, err := os.ReadDir(dir.Path()); err != nil || len(left) > 0 {
		t.Errorf("left %v (%v)", left, err)
	}
}
