// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
)

func TestInstallPack(t *testing.T) {
	pack, err := packFiles("")
	if err != nil {
		t.Fatal(err)
	}
	portable := t.TempDir()
	ui := filepath.Join(portable, "ComfyUI")
	if _, err := installPack(pack, ui, "9.9.9"); err == nil || !strings.Contains(err.Error(), "has no custom_nodes") {
		t.Errorf("a folder that is no ComfyUI: %v", err)
	}
	nodes := filepath.Join(ui, "custom_nodes")
	for _, dir := range []string{nodes, ui, portable} { // the second time it is there
		path, err := installPack(pack, dir, "9.9.9")
		if err != nil || path != filepath.Join(nodes, "distorch") {
			t.Fatal(path, err)
		}
		if err := os.WriteFile(filepath.Join(path, "old.py"), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := packFiles(filepath.Join(nodes, "distorch")); err != nil {
		t.Error(err)
	}
	if all, err := os.ReadDir(nodes); len(all) != 1 || err != nil {
		t.Errorf("custom_nodes has %v, %v", all, err)
	}
	if err := os.Mkdir(filepath.Join(nodes, "distorch", ".git"), 0o700); err != nil {
		t.Fatal(err)
	}
	if _, err := installPack(pack, ui, "9.9.9"); err == nil || !strings.Contains(err.Error(), "git pull") {
		t.Errorf("over a clone: %v", err)
	}
	if _, err := packFiles(ui); err == nil || !strings.Contains(err.Error(), "--from") {
		t.Errorf("no pack: %v", err)
	}
}

// TestProgramCarriesWholePack fails when a file of comfyui/ matches no go:embed pattern.
func TestProgramCarriesWholePack(t *testing.T) {
	list := func(files fs.FS) (names []string) {
		err := fs.WalkDir(files, ".", func(name string, d fs.DirEntry, err error) error {
			switch {
			case err != nil || name == ".":
				return err
			case d.IsDir() && (name == "tests" || d.Name() == "__pycache__" || d.Name()[0] == '.'):
				return fs.SkipDir
			case !d.IsDir() && d.Name()[0] != '.':
				names = append(names, name)
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
		return names
	}
	pack, err := packFiles("")
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(list(os.DirFS("../../../../comfyui")), list(pack)); diff != "" {
		t.Errorf("update the go:embed patterns of NodePack in distorch.go (-comfyui/ +carried):\n%s", diff)
	}
	if _, err := fs.Stat(pack, "tests"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the pack's tests are carried: %v", err)
	}
}

func TestWaitForQuiet(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		err := waitForQuiet(t.Context(), 5*time.Second, func(context.Context) (int, error) {
			switch at := time.Since(began); {
			case at < 3*time.Second: // the coordinator does not know yet that it ends
				return 0, nil
			case at < time.Minute:
				return 1, nil
			case at < 70*time.Second:
				return 0, errors.New("it loads a model")
			}
			return 0, nil
		})
		if took := time.Since(began); err != nil || took < 74*time.Second || took > 76*time.Second {
			t.Errorf("%v after %v, want 75 s", err, took)
		}
		began = time.Now()
		if err := waitForQuiet(t.Context(), time.Hour, func(context.Context) (int, error) {
			return 0, fmt.Errorf("ask: %w", &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED})
		}); err != nil || time.Since(began) > 0 {
			t.Errorf("one that is gone: %v after %v", err, time.Since(began))
		}
	})
}
