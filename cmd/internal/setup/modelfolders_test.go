// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

func withVAEFolders(folders ...string) *ComfyUI {
	return &ComfyUI{Python: pack.Python, Folders: map[string][]string{"vae": folders}}
}

func TestSecondComfyUIAddsItsModelFolders(t *testing.T) {
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		first, shared, second := filepath.Join(t.TempDir(), "ä, & b"), t.TempDir(), t.TempDir()
		node := catalog.Folders{PathFiles: []string{filepath.Join(pc.folder, modelPathsFile)}}
		pc.open(withVAEFolders(first, shared)).click("Add a PC", screen.Inviting, "")
		requireEqual(t, "folders of one ComfyUI", fmt.Sprint(node.Paths()), fmt.Sprint([]string{first, shared}))
		pc.open(withVAEFolders(second, shared))
		advance(2 * pollInterval)
		requireEqual(t, "folders of both", fmt.Sprint(node.Paths()), fmt.Sprint([]string{first, shared, second}))
		requireEqual(t, "starts", pc.get().starts, 1)
	})
}

func TestUnsavedModelFoldersAreReported(t *testing.T) {
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		file, u := filepath.Join(pc.folder, modelPathsFile), pc.open(pack)
		u.click("Add a PC", screen.Inviting, "")
		u.click("Cancel", screen.Ready, "")
		os.Remove(file)
		os.MkdirAll(filepath.Join(file, "obstacle"), 0o700)
		pc.open(withVAEFolders(t.TempDir()))
		advance(time.Minute)
		u.see(screen.Ready, "Cannot save the list of model folders")
	})
}
