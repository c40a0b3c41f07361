// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/transport/identity"
)

// A kept history would appear in the machine's next cluster, whose other coordinators would copy it.
func TestLeaveDeletesTheHistory(t *testing.T) {
	dir, err := identity.OpenDir(filepath.Join(t.TempDir(), "data"))
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(dir.Path(), "history", "events.log")
	if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o700), os.WriteFile(file, nil, 0o600), clearClusterState(dir)); err != nil {
		t.Fatal(err)
	}
	if cmdutil.FileExists(file) {
		t.Errorf("%s is still there", file)
	}
}
