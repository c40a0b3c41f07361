// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"maps"
	"slices"
	"strings"
)

// modelPaths is the content of modelPathsFile. JSON is valid YAML, so it has the format of extra_model_paths.yaml.
type modelPaths struct {
	ByKind map[string]string `json:"comfyui"` // one folder per line, in search order
}

// isSameAs reports whether both describe one ComfyUI. Two that run from one folder differ in their ports.
func (c *ComfyUI) isSameAs(other *ComfyUI) bool { return c.Dir == other.Dir && c.URL == other.URL }

// recordComfyUI adds a ComfyUI to m.comfyUIs, or replaces its earlier description. It requires m.mu.
func (m *manager) recordComfyUI(c *ComfyUI) {
	if i := slices.IndexFunc(m.comfyUIs, c.isSameAs); i >= 0 {
		m.comfyUIs[i] = c
	} else {
		m.comfyUIs = append(m.comfyUIs, c)
	}
}

// listComfyUIs returns the ComfyUIs in the order of modelPathsFile. One that is known only from the stored state
// comes last. The node ranks the folders of its own --comfyui flag before this file.
func (m *manager) listComfyUIs() []*ComfyUI {
	m.mu.Lock()
	defer m.mu.Unlock()
	all := slices.Clone(m.comfyUIs)
	if stored := m.stored.ComfyUI; stored != nil && !slices.ContainsFunc(all, stored.isSameAs) {
		all = append(all, stored)
	}
	return all
}

func mergeModelFolders(comfyUIs []*ComfyUI) modelPaths {
	merged, folders := modelPaths{map[string]string{}}, map[string][]string{}
	for _, c := range comfyUIs {
		for kind, paths := range c.Folders {
			for _, path := range paths {
				if !slices.Contains(folders[kind], path) {
					folders[kind] = append(folders[kind], path)
				}
			}
			merged.ByKind[kind] = strings.Join(folders[kind], "\n")
		}
	}
	return merged
}

// saveModelFolders writes modelPathsFile, unless it is up to date. The node reads the file at each scan, so it
// finds the folders of a second ComfyUI without a restart.
func (m *manager) saveModelFolders() error {
	comfyUIs := m.listComfyUIs()
	if len(comfyUIs) == 0 {
		return nil
	}
	var saved modelPaths
	wanted := mergeModelFolders(comfyUIs)
	if readJSON(m.folder, modelPathsFile, &saved) == nil && maps.Equal(saved.ByKind, wanted.ByKind) {
		return nil
	}
	return writeJSON(m.folder, modelPathsFile, wanted)
}
