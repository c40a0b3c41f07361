// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/transport/identity"
)

func TestLeaveDeletesTheQueueAndKeepsUserFiles(t *testing.T) {
	dir, err := identity.OpenDir(filepath.Join(t.TempDir(), "data"))
	if err != nil {
		t.Fatal(err)
	}
	isKept := map[string]bool{
		"comfy/files/output": true, "comfy/user/workflows": true,
		"comfy/bodies": false, "comfy/history": false, "comfy/batches": false, "comfy/connection": false, "history": false,
	}
	for name := range isKept {
		if err := os.MkdirAll(filepath.Join(dir.Path(), name), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	if err := clearClusterState(dir); err != nil {
		t.Fatal(err)
	}
	for name, want := range isKept {
		if got := cmdutil.FileExists(filepath.Join(dir.Path(), name)); got != want {
			t.Errorf("%s exists: %v, want %v", name, got, want)
		}
	}
}
