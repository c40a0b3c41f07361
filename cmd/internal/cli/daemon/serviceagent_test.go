// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/service"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// desktopHome creates a home directory with an installation of Comfy Desktop, and returns it.
func desktopHome(t *testing.T, more map[string]string) string {
	t.Helper()
	home := t.TempDir()
	for _, name := range []string{"HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "USERPROFILE", "APPDATA"} {
		t.Setenv(name, home)
	}
	for _, files := range []map[string]string{{
		"comfyui-desktop-2/installations.json":      `[{"id": "a", "installPath": "HOME/app"}]`,
		"comfyui-desktop-2/shared_model_paths.yaml": "comfy.desktop_0:\n  base_path: 'HOME/shared'\n  'diffusion_models': 'diffusion_models/'\n",
		"app/ComfyUI/main.py":                       "", "app/ComfyUI/comfy/sd.py": "", "app/ComfyUI/models/loras/x": "",
	}, more} {
		for name, text := range files {
			path := filepath.Join(home, name)
			if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(path, []byte(strings.ReplaceAll(text, "HOME", filepath.ToSlash(home))), 0o700); err != nil {
				t.Fatal(err)
			}
		}
	}
	return home
}

func loadWithModelFlags(t *testing.T, args ...string) *config.Config {
	t.Helper()
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	cmdutil.AddModelFlags(flags, "")
	if err := flags.Parse(args); err != nil {
		t.Fatal(err)
	}
	cfg, err := config.Load(flags, "")
	if err != nil {
		t.Fatal(err)
	}
	return cfg
}

func TestDesktopIsFoundWithoutAFlag(t *testing.T) {
	home := desktopHome(t, map[string]string{"app/ComfyUI/extra_model_paths.yaml": "[damaged"})
	for flag, want := range map[string]bool{"--": true, "--comfyui=" + home + "/app": true, "--comfyui=": false, "--models=" + home: false} {
		cfg := loadWithModelFlags(t, flag)
		if got := slices.Contains(assemble.Folders(cfg).Paths(), filepath.Join(home, "shared", "diffusion_models")); got != want {
			t.Errorf("%s: has the shared models: %v", flag, got)
		}
		// A damaged file stops the agent only if the user named that ComfyUI.
		if err := assemble.Folders(cfg).Check(); (err != nil) != strings.HasSuffix(flag, "/app") {
			t.Errorf("%s: %v", flag, err)
		}
	}
}

func TestServiceGetsTheFoldersOfPyTorch(t *testing.T) {
	python := torchtest.Python(t)
	home := desktopHome(t, map[string]string{"bin/py": "#!/bin/sh\nexec '" + python + "' \"$@\"\n"})
	t.Setenv("PATH", home+"/bin")
	cfg := loadWithModelFlags(t)
	var s service.Spec
	if err := addServiceAccess(t.Context(), &s, cfg); err != nil {
		t.Fatal(err)
	}
	got := cfg.Agent.Torch.Python
	if got == "" || strings.HasPrefix(got, home) || len(s.Reads) != 3 || s.Reads[0] != home+"/app/ComfyUI" || !strings.HasPrefix(got, s.Reads[1]) || !filepath.IsAbs(s.Reads[2]) {
		t.Errorf("Python %q, folders %q", got, s.Reads)
	}
	if !slices.Contains(s.Models, home+"/shared/diffusion_models") || !slices.Contains(s.Files, home+"/comfyui-desktop-2/shared_model_paths.yaml") {
		t.Errorf("models %q, files %q", s.Models, s.Files)
	}
}

func TestServiceNeedsAGPU(t *testing.T) {
	cfg, gpus := config.Default(), device.Inventory{GPUs: []device.GPU{{}, {Integrated: true}}}
	if !expectsGPU(&cfg, gpus) || expectsGPU(&cfg, device.Inventory{GPUs: gpus.GPUs[1:]}) {
		t.Error("only a discrete GPU must be used")
	}
	broken := device.Driver{Fault: device.FaultNoDriver}
	if !expectsGPU(&cfg, device.Inventory{NVIDIA: broken, Unlisted: "on Windows"}) || expectsGPU(&cfg, device.Inventory{NVIDIA: broken}) {
		t.Error("a broken driver must count as a GPU unless the PCI bus shows that there is none")
	}
	off, native := cfg, cfg
	off.Agent.Devices, native.Agent.Engine = []config.Device{{Name: "cuda:0", Off: true}}, "native"
	if expectsGPU(&off, gpus) || expectsGPU(&native, gpus) {
		t.Error("a GPU that the settings turn off is required")
	}
	findings := []*pb.Finding{{Unused: true, Subject: "RTX 3090", Text: "no PyTorch", Mend: "install it"}}
	for facts, usable := range map[string]bool{
		`{}`: false, `{"torch": {"devices": [{"kind": "cpu"}, {"kind": "cuda", "lacks": true}]}}`: false, `{"torch": {"devices": [{"kind": "cuda"}]}}`: true,
	} {
		err := requireGPU(&pb.DiagnoseResponse{Facts: []byte(facts), Findings: findings})
		if usable != (err == nil) || err != nil && !strings.Contains(err.Error(), "RTX 3090 no PyTorch\n    fix: install it") {
			t.Errorf("%s: %v", facts, err)
		}
	}
}
