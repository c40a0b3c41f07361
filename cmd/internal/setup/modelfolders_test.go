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
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

func withVAEFolders(dir string, folders ...string) *ComfyUI {
	return &ComfyUI{Python: pack.Python, Dir: dir, Folders: map[string][]string{"vae": folders}}
}

func (p *fakePC) requireFolders(name string, want ...string) {
	p.t.Helper()
	advance(2 * pollInterval)
	node := catalog.Folders{PathFiles: []string{filepath.Join(p.folder, modelPathsFile)}}
	requireEqual(p.t, name, fmt.Sprint(node.Paths()), fmt.Sprint(want))
}

func TestSecondComfyUIAddsItsModelFolders(t *testing.T) {
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		first, shared, second := filepath.Join(t.TempDir(), "ä, & b"), t.TempDir(), t.TempDir()
		pc.open(withVAEFolders("first", first, shared)).click("Add a PC", screen.Inviting, "")
		pc.requireFolders("one ComfyUI", first, shared)
		u := pc.open(withVAEFolders("second", second, shared))
		pc.requireFolders("both", first, shared, second)
		u.Close()
		pc.requireFolders("after the second has ended", first, shared, second)
		pc.open(withVAEFolders("second", shared))
		pc.requireFolders("after a restart without a folder", first, shared)
		requireEqual(t, "starts", pc.get().starts, 1)
	})
}

func TestStoredFoldersAreListedUntilTheirComfyUIStarts(t *testing.T) {
	simulate(t, fakeState{membership: flow.Second}, func(t *testing.T, pc *fakePC) {
		old, other, moved := t.TempDir(), t.TempDir(), t.TempDir()
		stored := withVAEFolders("first", old)
		stored.Python = old // any path that exists
		requireEqual(t, "error", writeJSON(pc.folder, stateFile, storedState{Role: flow.Second, ComfyUI: stored}), nil)
		pc.open(nil)
		pc.requireFolders("after a start at login", old)
		pc.open(withVAEFolders("second", other))
		pc.requireFolders("with another ComfyUI", other, old)
		pc.open(withVAEFolders("first", moved))
		pc.requireFolders("with the stored one's new folder", other, moved)
	})
}

func TestNodeWaitsForItsModelFolders(t *testing.T) {
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		file := filepath.Join(pc.folder, modelPathsFile)
		os.MkdirAll(filepath.Join(file, "obstacle"), 0o700)
		u := pc.open(pack)
		u.click("Add a PC", screen.Failed, "Cannot save the list of model folders")
		requireEqual(t, "starts", pc.get().starts, 0)
		os.RemoveAll(file)
		u.click("Try again", screen.Inviting, "")
	})
}

func TestUnsavedModelFoldersAreReported(t *testing.T) {
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		file, u := filepath.Join(pc.folder, modelPathsFile), pc.open(pack)
		u.click("Add a PC", screen.Inviting, "")
		u.click("Cancel", screen.Ready, "")
		os.Remove(file)
		os.MkdirAll(filepath.Join(file, "obstacle"), 0o700)
		pc.open(withVAEFolders("second", t.TempDir()))
		advance(time.Minute)
		u.see(screen.Ready, "Cannot save the list of model folders")
	})
}
