// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"cmp"
	"path/filepath"
	"testing"
)

func TestNamesAndOrderAreComfyUIs(t *testing.T) {
	dir, raw := t.TempDir(), fileWith(t, "w")
	order := []string{"default2", "default1", "comfy/models/unet", "comfy/models/diffusion_models", "extra2", "extra1", "plain/unet", "plain"}
	for _, folder := range append([]string{"disk/SDXL", "plain/flux/vae"}, order...) {
		put(t, filepath.Join(dir, folder, "a.sft"), raw)
	}
	symlink(t, filepath.Join(dir, "disk"), filepath.Join(dir, "comfy/models/vae"))
	symlink(t, filepath.Join(dir, "disk/SDXL"), filepath.Join(dir, "comfy/models/unet/xl"))
	put(t, filepath.Join(dir, "comfy", extraPaths), []byte(
		"a:\n  unet: ../extra2\n  diffusion_models: ../extra1\nb:\n  is_default: true\n  unet: |\n    ../default1\n    ../default2\n"))
	l, err := Scan(Folders{Dirs: []string{filepath.Join(dir, "plain"), filepath.Join(dir, "disk")}, ComfyUI: filepath.Join(dir, "comfy")})
	if err != nil {
		t.Fatal(err)
	}
	names, ranks := map[string]string{}, map[string]int32{}
	for i, path := range paths(l, dir) {
		for _, n := range l.Entries[i].Names {
			names[path] += cmp.Or(n.Kind, "any") + ":" + n.Path + " "
			ranks[path] = n.Rank
		}
	}
	for path, want := range map[string]string{
		"disk/SDXL/a.sft":      "diffusion_models:xl/a.sft vae:SDXL/a.sft ",
		"plain/flux/vae/a.sft": "vae:flux/vae/a.sft ",
		"plain/unet/a.sft":     "diffusion_models:a.sft ",
		"plain/a.sft":          "any:a.sft ",
	} {
		if names[path] != want {
			t.Errorf("%s has the names %q, want %q", path, names[path], want)
		}
	}
	for i, later := range order[1:] {
		if ranks[order[i]+"/a.sft"] >= ranks[later+"/a.sft"] {
			t.Errorf("%s is not searched before %s: %v", order[i], later, ranks)
		}
	}
}

func TestVisionTowerIsIdentifiedWithItsEncoder(t *testing.T) {
	dir := t.TempDir()
	for _, name := range []string{"qwen.sft", "qwen-mmproj.sft", "other.sft"} {
		put(t, filepath.Join(dir, name), fileWith(t, name))
	}
	if l, err := New(Folders{Dirs: []string{dir}}).LookFor("qwen.sft"); err != nil || len(l.Entries) != 2 || l.Pending != 1 {
		t.Errorf("identified %v: %v", paths(l, dir), err)
	}
}
