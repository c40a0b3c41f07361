// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"slices"
	"strings"
	"sync"
)

// modelFolders collects the model folders of all ComfyUIs that use a manager. The node reads modelPathsFile at
// each scan, so it finds those of a second ComfyUI without a restart.
type modelFolders struct {
	mu      sync.Mutex
	byKind  map[string][]string // in search order
	isSaved bool
}

// add appends the new folders of a ComfyUI, which may be nil.
func (f *modelFolders) add(c *ComfyUI) {
	if c == nil {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.byKind == nil {
		f.byKind = map[string][]string{}
	}
	for kind, paths := range c.Folders {
		for _, path := range paths {
			if !slices.Contains(f.byKind[kind], path) {
				f.byKind[kind], f.isSaved = append(f.byKind[kind], path), false
			}
		}
	}
}

// save writes modelPathsFile into dir, unless it is up to date.
func (f *modelFolders) save(dir string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.isSaved && exists(dir, modelPathsFile) {
		return nil
	}
	section := map[string]string{}
	for kind, paths := range f.byKind {
		section[kind] = strings.Join(paths, "\n")
	}
	// JSON is valid YAML. The file has the format of extra_model_paths.yaml.
	err := writeJSON(dir, modelPathsFile, map[string]any{"comfyui": section})
	f.isSaved = err == nil
	return err
}
