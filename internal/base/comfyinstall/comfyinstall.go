// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package comfyinstall finds a user's ComfyUI installations: those of Comfy Desktop and of the older
// ComfyUI Desktop, portable builds, and checkouts.
//
// It reads files and starts no program. Any package may import it. It imports nothing of distorch.
package comfyinstall

import (
	"cmp"
	"encoding/json"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const (
	// maxDepth is the number of nested folders that are searched, as in
	// ComfyUI_windows_portable_nvidia\ComfyUI_windows_portable\ComfyUI.
	maxDepth = 3
	// maxFileBytes limits a settings file of Desktop.
	maxFileBytes = 8 << 20
)

// Installation is one ComfyUI.
type Installation struct {
	// Dir contains the folders models and custom_nodes. The Python is in or beside it.
	Dir string
	// PathFiles are Desktop's files in the format of extra_model_paths.yaml.
	PathFiles []string
}

// User holds the folders in which a user's installations are searched. Empty names are skipped.
type User struct {
	Config string   // %APPDATA% on Windows, ~/Library/Application Support on macOS
	Data   string   // $XDG_DATA_HOME on Linux
	Places []string // folders that may contain a portable build or a checkout
}

// CurrentUser returns the folders of the user who runs this process.
func CurrentUser() User {
	home, err := os.UserHomeDir()
	if err != nil {
		return User{}
	}
	u := User{Data: cmp.Or(os.Getenv("XDG_DATA_HOME"), filepath.Join(home, ".local", "share")), Places: places(home)}
	if dir, err := os.UserConfigDir(); err == nil {
		u.Config = dir
	}
	return u
}

// Installations returns Comfy Desktop's installations, the most recently started first, then that of
// the older Desktop, then those in u.Places. Unreadable files and missing folders are skipped.
func (u User) Installations() []Installation {
	var all []Installation
	if u.Config != "" {
		all = append(desktop(filepath.Join(u.Config, "Comfy Desktop")), olderDesktop(filepath.Join(u.Config, "ComfyUI"))...)
	}
	if u.Data != "" {
		all = append(all, desktop(filepath.Join(u.Data, "comfyui-desktop-2"))...)
	}
	for _, place := range u.Places {
		for _, dir := range search(place, maxDepth) {
			if isTrusted(dir) {
				all = append(all, Installation{Dir: dir})
			}
		}
	}
	var unique []Installation
	for _, in := range all {
		if !slices.ContainsFunc(unique, func(known Installation) bool { return isSameFolder(known.Dir, in.Dir) }) {
			unique = append(unique, in)
		}
	}
	return unique
}

// IsAt reports whether dir names the installation. It may be the folder around it, as --comfyui allows.
func (in Installation) IsAt(dir string) bool {
	return isSameFolder(in.Dir, dir) || isSameFolder(in.Dir, filepath.Join(dir, "ComfyUI"))
}

// IsCheckout reports whether dir contains ComfyUI's code.
func IsCheckout(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, "main.py"))
	return err == nil && isFolder(filepath.Join(dir, "comfy"))
}

// desktopRecord is an entry of Comfy Desktop's installations.json.
type desktopRecord struct {
	ID           string  `json:"id"`
	InstallPath  string  `json:"installPath"`    // empty for Comfy Cloud and remote servers
	AdoptedDir   string  `json:"adoptedBaseDir"` // set if it took over the older Desktop's models and Python
	LastLaunched float64 `json:"lastLaunchedAt"`
	SharedModels *bool   `json:"useSharedModels"` // nil means true
}

// desktop returns the installations of the Comfy Desktop that keeps its settings in dir.
func desktop(dir string) []Installation {
	var records []desktopRecord
	if !readJSON(filepath.Join(dir, "installations.json"), &records) {
		return nil
	}
	slices.SortStableFunc(records, func(a, b desktopRecord) int { return cmp.Compare(b.LastLaunched, a.LastLaunched) })
	var all []Installation
	for _, r := range records {
		var roots []string
		switch {
		case isFolder(r.AdoptedDir):
			roots = []string{r.AdoptedDir}
		case !filepath.IsAbs(r.InstallPath):
		case IsCheckout(r.InstallPath):
			roots = []string{r.InstallPath}
		default:
			roots = search(r.InstallPath, maxDepth)
		}
		if len(roots) == 0 {
			continue
		}
		files := []string{filepath.Join(dir, "instance-model-paths", filepath.Base(r.ID)+".yaml")}
		if r.SharedModels == nil || *r.SharedModels {
			files = append(files, filepath.Join(dir, "shared_model_paths.yaml"))
		}
		all = append(all, Installation{Dir: roots[0], PathFiles: existing(files...)})
	}
	return all
}

// olderDesktop returns the installation of the ComfyUI Desktop that keeps its settings in dir.
func olderDesktop(dir string) []Installation {
	var settings struct {
		BasePath string `json:"basePath"`
	}
	if !readJSON(filepath.Join(dir, "config.json"), &settings) || !filepath.IsAbs(settings.BasePath) || !isFolder(filepath.Join(settings.BasePath, "models")) {
		return nil
	}
	return []Installation{{Dir: settings.BasePath, PathFiles: existing(filepath.Join(dir, "extra_models_config.yaml"))}}
}

// search returns the checkouts below dir. It enters only folders with "comfy" in their names.
func search(dir string, depth int) []string {
	entries, err := os.ReadDir(dir)
	if err != nil || depth == 0 {
		return nil
	}
	var found []string
	for _, e := range entries {
		switch sub := filepath.Join(dir, e.Name()); {
		case !strings.Contains(strings.ToLower(e.Name()), "comfy"):
		case IsCheckout(sub):
			found = append(found, sub)
		default:
			found = append(found, search(sub, depth-1)...)
		}
	}
	return found
}

func readJSON(path string, into any) bool {
	f, err := os.Open(path)
	if err != nil {
		return false
	}
	defer f.Close()
	return json.NewDecoder(io.LimitReader(f, maxFileBytes)).Decode(into) == nil
}

func existing(files ...string) []string {
	return slices.DeleteFunc(files, func(file string) bool {
		_, err := os.Stat(file)
		return err != nil
	})
}

func isFolder(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

func isSameFolder(a, b string) bool {
	first, errA := os.Stat(a)
	second, errB := os.Stat(b)
	return errA == nil && errB == nil && os.SameFile(first, second)
}
