// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/setup/pytorch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
)

func TestOwnComfyUIAllowsOnlyItsPacks(t *testing.T) {
	t.Parallel()
	withPack := recipe.Recipe{Packs: []recipe.Pack{{Source: "a"}}}
	for name, c := range map[string]struct {
		installed                 pytorch.ComfyUI
		hasAllNodes, wantAllNodes bool
	}{
		"no packs":            {},
		"a pack":              {installed: pytorch.ComfyUI{Recipe: withPack}, wantAllNodes: true},
		"a skipped pack":      {installed: pytorch.ComfyUI{Recipe: withPack, Skipped: map[string]string{"a": "why"}}},
		"all installed nodes": {hasAllNodes: true, wantAllNodes: true},
	} {
		var cfg config.Config
		cfg.Agent.DirectJobs.AllNodes = c.hasAllNodes
		got := useComfyUI(cfg, c.installed).Agent.DirectJobs
		if got.AllNodes != c.wantAllNodes || slices.Contains(got.Command, "--only-packs") == c.hasAllNodes {
			t.Errorf("%s: got %+v", name, got)
		}
	}
}

func TestOwnComfyUISharesTheOwnersModels(t *testing.T) {
	t.Parallel()
	portable := t.TempDir()
	models := filepath.Join(portable, "ComfyUI", "models")
	if err := os.MkdirAll(models, 0o755); err != nil {
		t.Fatal(err)
	}
	for folder, want := range map[string]string{portable: models, filepath.Dir(models): models, t.TempDir(): "", "": ""} {
		var cfg config.Config
		cfg.Models.ComfyUI = folder
		command, got := useComfyUI(cfg, pytorch.ComfyUI{}).Agent.DirectJobs.Command, ""
		if i := slices.Index(command, "--models"); i >= 0 {
			got = command[i+1]
		}
		if got != want {
			t.Errorf("models.comfyui %q gives the command %q", folder, command)
		}
	}
}
