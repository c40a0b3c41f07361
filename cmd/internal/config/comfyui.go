// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"slices"

	"github.com/distorch/distorch/internal/base/comfyinstall"
)

// SourceFound is the Origin.Source of a value that was found on this machine.
const SourceFound = "found"

// findComfyUI fills in the user's ComfyUI if no source of models is configured, and adds the model path
// files that Desktop keeps for it. An explicitly empty models.comfyui turns the search off.
func (c *Config) findComfyUI(installations func() []comfyinstall.Installation) {
	m := &c.Models
	search := c.origins["models.comfyui"].Source == "default" && len(m.Dirs) == 0 && m.List == ""
	if !search && m.ComfyUI == "" {
		return
	}
	all := installations()
	i := slices.IndexFunc(all, func(in comfyinstall.Installation) bool { return search || in.IsAt(m.ComfyUI) })
	if i < 0 {
		return
	}
	if search {
		m.ComfyUI, c.origins["models.comfyui"] = all[i].Dir, Origin{Source: SourceFound}
	}
	if len(m.PathFiles) == 0 && len(all[i].PathFiles) > 0 {
		m.PathFiles, c.origins["models.path_files"] = all[i].PathFiles, Origin{Source: SourceFound}
	}
}

// SetFoundPython records the Python that a search has found as agent.torch.python.
func (c *Config) SetFoundPython(path string) {
	c.Agent.Torch.Python, c.origins["agent.torch.python"] = path, Origin{Source: SourceFound}
}
