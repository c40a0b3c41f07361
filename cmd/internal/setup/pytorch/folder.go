// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/distorch/distorch/internal/base/pyinstall"
)

// These paths are relative to the virtual environment.
const (
	ownerDir     = ".distorch" // marks an environment that this package created
	pythonDir    = ownerDir + "/python"
	completeFile = ownerDir + "/installed.txt" // lists the packages, and is written last
	scratchDir   = ownerDir + "/tmp"           // deleted after the installation
	wheelDir     = scratchDir + "/wheels"
	cacheDir     = scratchDir + "/cache"
)

// Installation is the state of distorch's own virtual environment.
type Installation struct {
	Dir, Python string // empty if the user has no home directory
	IsOurs      bool   // Install created Dir, so distorch may delete it
	IsComplete  bool   // Install has succeeded
}

// Inspect returns the state of the current user's environment.
func Inspect() Installation {
	home, err := os.UserHomeDir()
	if err != nil {
		return Installation{}
	}
	dir := filepath.Join(home, pyinstall.Folder)
	return Installation{Dir: dir, Python: pyinstall.VenvPython(dir), IsOurs: exists(dir, ownerDir), IsComplete: exists(dir, completeFile)}
}

func exists(dir, name string) bool {
	_, err := os.Stat(filepath.Join(dir, name))
	return err == nil
}

// checkOwnership refuses a folder with the user's own files. `doctor` advises creating the same folder by hand.
func checkOwnership(dir string) error {
	if dir == "" {
		return errors.New("cannot install PyTorch without a home directory: set HOME")
	}
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) || err == nil && len(entries) == 0 || exists(dir, ownerDir) {
		return nil
	}
	return fmt.Errorf("%s exists, and distorch did not create it: rename it and try again, or install ComfyUI on this PC, which brings its own PyTorch", dir)
}

func (p Plan) path(name string) string { return filepath.Join(p.dir, name) }

// prepareFolder creates the folder. It keeps an earlier attempt's downloads, and deletes its unpacked
// packages, which may be incomplete.
func (p Plan) prepareFolder() error {
	if err := checkOwnership(p.dir); err != nil {
		return err
	}
	for _, name := range []string{completeFile, comfyUIFile, comfyUIDir, cacheDir, "lib", "Lib"} {
		if err := os.RemoveAll(p.path(name)); err != nil {
			return fmt.Errorf("cannot replace the earlier installation: %w. Close the programs that use it", err)
		}
	}
	if err := os.MkdirAll(p.path(wheelDir), 0o755); err != nil {
		return fmt.Errorf("cannot create the folder for PyTorch: %w. Check its permissions", err)
	}
	return nil
}
