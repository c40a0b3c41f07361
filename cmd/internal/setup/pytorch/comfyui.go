// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"sync"

	carried "github.com/distorch/distorch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/pyinstall"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/store"
)

// These paths are relative to the virtual environment. Each installation of ComfyUI gets a numbered folder in
// comfyUIDir. It counts only once comfyUIFile names it, so a failure leaves the previous one in use.
const (
	comfyUIDir  = ownerDir + "/comfyui"
	comfyUIFile = ownerDir + "/comfyui.json"
	lockFile    = ownerDir + "/install.lock"
)

// ComfyUI is distorch's own ComfyUI. Its Version is empty if there is none.
type ComfyUI struct {
	recipe.Recipe
	// Skipped has a sentence with the fix for each pack of the recipe that was left out, by the pack's folder.
	Skipped map[string]string `json:"skipped,omitempty"`
	Number  int               `json:"number"` // of its folder
	UsesCPU bool              `json:"uses_cpu"`
	// OwnPackDigest identifies the copy of distorch's node pack.
	OwnPackDigest string `json:"own_pack_digest"`
	// NeedsRetry is true if the agent has installed it from its settings, and a pack's download may succeed later.
	NeedsRetry bool `json:"needs_retry,omitempty"`

	environment string // the folder of the PyTorch that it uses
}

// InspectComfyUI returns the current user's installation. One whose files or PyTorch are missing counts as none.
func InspectComfyUI() ComfyUI {
	installed := Inspect()
	c := ComfyUI{environment: installed.Dir}
	content, err := wholefile.Read(filepath.Join(installed.Dir, comfyUIFile))
	if err != nil || !installed.IsComplete || json.Unmarshal(content, &c) != nil || !exists(c.source(), "main.py") {
		return ComfyUI{environment: installed.Dir}
	}
	return c
}

func (c ComfyUI) folder() string {
	return filepath.Join(c.environment, comfyUIDir, strconv.Itoa(c.Number))
}
func (c ComfyUI) source() string    { return filepath.Join(c.folder(), "ComfyUI") }
func (c ComfyUI) venv() string      { return filepath.Join(c.folder(), "python") }
func (c ComfyUI) offerFile() string { return filepath.Join(c.source(), "user", "distorch-guest.json") }

func (c ComfyUI) packFolder(name string) string {
	return filepath.Join(c.source(), "custom_nodes", name)
}

// HasPacks reports whether it has a node pack besides distorch's.
func (c ComfyUI) HasPacks() bool { return len(c.Packs) > len(c.Skipped) }

// HasCurrentPack reports whether it has the node pack of the running program.
func (c ComfyUI) HasCurrentPack() bool { return c.OwnPackDigest == digestOwnPack() }

// GuestCommand returns the value of agent.direct_jobs.command. With allowsOnlyPacks, the consent to all installed
// nodes does not extend to ComfyUI's nodes that run text as code. ownersComfyUI is the folder of the owner's ComfyUI,
// in whose folder models the packs then find their files, or "".
func (c ComfyUI) GuestCommand(allowsOnlyPacks bool, ownersComfyUI string) []string {
	program := filepath.Join(c.packFolder(recipe.OwnPack), "lookahead", "child", "program.py")
	command := []string{pyinstall.VenvPython(c.venv()), "-B", program, "--guest", c.offerFile()}
	if allowsOnlyPacks {
		command = append(command, "--only-packs")
	}
	for _, root := range []string{ownersComfyUI, filepath.Join(ownersComfyUI, "ComfyUI")} { // The second is the portable build's.
		if models, err := filepath.Abs(filepath.Join(root, "models")); ownersComfyUI != "" && err == nil && exists(models, "") {
			return append(command, "--models", models)
		}
	}
	return command
}

var digestOwnPack = sync.OnceValue(func() string {
	sum := sha256.New()
	_ = fs.WalkDir(carried.NodePack, ".", func(name string, _ fs.DirEntry, _ error) error { // embedded files are readable
		content, _ := carried.NodePack.ReadFile(name) //nolint:errcheck // a folder has no content
		fmt.Fprintf(sum, "%s %x\n", name, sha256.Sum256(content))
		return nil
	})
	return fmt.Sprintf("%x", sum.Sum(nil))
})

// ComfyUIItems describes what InstallComfyUI needs besides its recipe, for the consent screen.
func (p Plan) ComfyUIItems() []string {
	if exists(p.dir, completeFile) {
		return []string{"Everything is stored in " + p.dir}
	}
	return p.Items()
}

// InstallComfyUI installs a recipe beside the previous installation, and then makes it the current one. It installs
// PyTorch first if that is missing, and never changes an installed one. It leaves out a pack that cannot be
// installed. It calls report on the caller's goroutine.
func (p Plan) InstallComfyUI(ctx context.Context, r recipe.Recipe, report func(screen.Progress)) error {
	return p.runLocked(ctx, func() error {
		if !exists(p.dir, completeFile) {
			if err := p.install(ctx, report); err != nil {
				return err
			}
		}
		DeleteOldComfyUIs()
		c := ComfyUI{Recipe: r, Skipped: map[string]string{}, Number: InspectComfyUI().Number + 1, UsesCPU: p.usesCPU, environment: p.dir}
		if err := p.buildComfyUI(ctx, &c, report); err != nil {
			_ = os.RemoveAll(c.folder()) // the next attempt deletes any rest
			return err
		}
		return c.save()
	})
}

func (p Plan) buildComfyUI(ctx context.Context, c *ComfyUI, report func(screen.Progress)) error {
	if err := errors.Join(os.RemoveAll(c.folder()), os.RemoveAll(p.path(cacheDir)), os.MkdirAll(p.path(wheelDir), 0o755)); err != nil {
		return fmt.Errorf("cannot prepare the folder for ComfyUI: %w. Close the programs that use it", err)
	}
	report(screen.Progress{Text: "Downloading ComfyUI " + c.Version})
	if err := p.downloadComfyUI(ctx, *c); err != nil {
		return err
	}
	history := &historyCheck{plan: p}
	for i, pack := range c.Packs {
		report(screen.Progress{Done: int64(i), Total: int64(len(c.Packs)), Text: "Downloading " + pack.Folder()})
		err := p.downloadPack(ctx, pack, c.packFolder(pack.Folder()), history)
		c.NeedsRetry = c.NeedsRetry || p.isFromSettings() && errors.Is(err, errTemporary)
		if err := c.skipIfUnusable(pack, err); err != nil {
			return err
		}
	}
	if err := p.installLibraries(ctx, c, report); err != nil {
		return err
	}
	report(screen.Progress{Text: "Testing ComfyUI"})
	return p.addOwnPack(ctx, c)
}

// RefreshOwnPack replaces distorch's node pack in the current installation by the running program's. It needs no
// network. No guest child may be running.
func (p Plan) RefreshOwnPack(ctx context.Context) error {
	return p.runLocked(ctx, func() error {
		c := InspectComfyUI()
		c.OwnPackDigest = "" // After an interruption, every release must repeat this.
		if err := c.save(); err != nil {
			return err
		}
		if err := p.addOwnPack(ctx, &c); err != nil {
			return err
		}
		return c.save()
	})
}

func (c ComfyUI) save() error {
	content, err := json.MarshalIndent(c, "", "  ")
	if err != nil {
		return err
	}
	return wholefile.Bytes(filepath.Join(c.environment, comfyUIFile), 0o644, append(content, '\n'))
}

// DeleteOldComfyUIs deletes the installations that the current one has replaced, after it has taken their models. One
// whose models cannot be moved stays until the next call. No agent may still use them.
func DeleteOldComfyUIs() {
	c := InspectComfyUI()
	entries, _ := os.ReadDir(filepath.Dir(c.folder())) //nolint:errcheck // empty after an error
	for _, e := range entries {
		number, err := strconv.Atoi(e.Name())
		if old := (ComfyUI{Number: number, environment: c.environment}); err == nil && number < c.Number && c.takeModels(old) == nil {
			_ = os.RemoveAll(old.folder()) // the next call tries again
		}
	}
}

// DeleteComfyUI deletes distorch's own ComfyUI with its packs, and keeps PyTorch.
func DeleteComfyUI() error {
	installed := Inspect()
	if !installed.IsOurs {
		return nil
	}
	if err := errors.Join(os.RemoveAll(filepath.Join(installed.Dir, comfyUIFile)), os.RemoveAll(filepath.Join(installed.Dir, comfyUIDir))); err != nil {
		return fmt.Errorf("cannot delete distorch's ComfyUI: %w. Close the programs that use it, and try again", err)
	}
	return nil
}

// runLocked runs an installation while no other process does. It deletes the downloads after a success.
func (p Plan) runLocked(ctx context.Context, install func() error) error {
	if err := checkOwnership(p.dir); err != nil {
		return err
	}
	if err := os.MkdirAll(p.path(ownerDir), 0o755); err != nil {
		return p.explainFullDisk(fmt.Errorf("cannot create the folder for PyTorch: %w. Check its permissions", err))
	}
	lock, err := store.Lock(p.path(lockFile))
	if errors.Is(err, store.ErrInUse) {
		return fmt.Errorf("another distorch is installing into %s. Wait until it has finished, and try again", p.dir)
	}
	if err == nil {
		defer lock.Close() //nolint:errcheck // nothing was written
		err = install()
	}
	switch {
	case err == nil:
		_ = os.RemoveAll(p.path(scratchDir)) // leftovers only take space, and are removed with the environment
		return nil
	case ctx.Err() != nil:
		return ctx.Err()
	}
	return p.explainFullDisk(err)
}
