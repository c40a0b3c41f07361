// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

package cluster

import (
	"os"
	"path/filepath"
	"testing"
)

func TestPrepareComfyUIBase(t *testing.T) {
	base, pack, link := filepath.Join(t.TempDir(), "new"), t.TempDir(), filepath.Join("custom_nodes", "distorch")
	if err := PrepareComfyUIBase(base, map[string]string{link: pack}); err != nil {
		t.Fatal(err)
	}
	if target, err := os.Readlink(filepath.Join(base, link)); target != pack {
		t.Errorf("%s links to %q (%v), want %s", link, target, err, pack)
	}
	if _, err := os.ReadDir(filepath.Join(base, "user")); err != nil {
		t.Error(err)
	}
}
