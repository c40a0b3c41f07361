// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// TestExtraModelPaths reads the file in the forms that people write.
func TestExtraModelPaths(t *testing.T) {
	t.Setenv("HOME", "/home/anna")
	t.Setenv("USERPROFILE", "/home/anna")
	t.Setenv("DISK", "/data")
	ownDrive, driveD := "", "/mnt/d"
	if runtime.GOOS == "windows" {
		ownDrive, driveD = "E:", "D:"
	}
	file := ownDrive + "/opt/ComfyUI/extra_model_paths.yaml"
	for name, tc := range map[string]struct {
		text string
		want []string
	}{
		"the template, all of it commented": {"#comfyui:\n#     base_path: path/to/comfyui/\n#     loras: models/loras/\n", nil},
		"empty":                             {"", nil},
		"lines in one key": {`
comfyui:
     base_path: /data/comfy/
     is_default: true
     checkpoints: models/checkpoints/
     diffusion_models: |
                  models/diffusion_models
                  models/unet

     vae: models/vae/
`, []string{"/data/comfy/models/diffusion_models", "/data/comfy/models/unet", "/data/comfy/models/checkpoints", "/data/comfy/models/vae"}},
		"sections, the default first": {"a111:\n  base_path: /sd\n  loras: |\n    models/Lora\n    models/LyCORIS\nmine:\n  base_path: /mine\n  is_default: true\n  unet: unet\nnothing:\n",
			[]string{"/mine/unet", "/sd/models/Lora", "/sd/models/LyCORIS"}},
		"home and variables": {"a:\n  base_path: ~/models\n  loras: l\nb:\n  base_path: ${DISK}/x\n  loras: l\nc:\n  base_path: $DISK\n  loras: $UNSET_HERE/l\nd:\n  loras: ~/l\n",
			[]string{"/home/anna/models/l", "/data/x/l", "/data/$UNSET_HERE/l", "/home/anna/l"}},
		"relative to the file":       {"a:\n  base_path: ../shared\n  loras: l\nb:\n  unet: models/u\n", []string{"/opt/shared/l", "/opt/ComfyUI/models/u"}},
		"an absolute path below one": {"a:\n  base_path: /x\n  loras: /y/l\n", []string{"/y/l"}},
		"back-slashes":               {"a:\n  base_path: /x\n  loras: models\\Lora\n", []string{"/x/models/Lora"}},
		"home, with back-slashes":    {"a:\n  base_path: ~\\AI\n  loras: l\\x\n", []string{"/home/anna/AI/l/x"}},
		"a drive":                    {"a:\n  base_path: D:\\AI\\models\n  loras: 'loras\\flux'\n", []string{driveD + "/AI/models/loras/flux"}},
		"a key twice":                {"a:\n  base_path: /x\n  loras: old\n  loras: new\n", []string{"/x/new"}},
		"a list":                     {"a:\n  base_path: /x\n  loras:\n    - one\n    - two\n", []string{"/x/one", "/x/two"}},
		"a byte order mark":          {"\ufeffa:\r\n  base_path: /x\r\n  loras: l\r\n", []string{"/x/l"}},
		"an anchor":                  {"a: &a\n  base_path: /x\n  loras: l\nb: *a\n", []string{"/x/l", "/x/l"}},
	} {
		got, err := parseExtra([]byte(tc.text), file)
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		var paths []string
		for _, f := range got {
			paths = append(paths, strings.TrimPrefix(filepath.ToSlash(f.Path), ownDrive))
			if !filepath.IsAbs(f.Path) || f.From != file || !f.Optional {
				t.Errorf("%s: %+v", name, f)
			}
		}
		if diff := cmp.Diff(tc.want, paths); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
	if got, err := parseExtra([]byte("# f\xfcr B\xfcro\r\na:\r\n  loras: /x\r\n"), file); err != nil || len(got) != 1 {
		t.Errorf("a legacy code page in a comment: %v, %v", got, err)
	}
	for text, want := range map[string]string{
		"a:\n  base_path: \"D:\\AI\\models\"\n": "single ones",
		"models":                                "want sections",
		"a:\n\tloras: x\n":                      "line 2: the line begins with a tab; indent with spaces",
		"base_path: /a\nloras: x\n":             "line 1: base_path is outside any section",
		"a:\n  loras: b\xfcro\n":                "line 2: the file is in a legacy code page",
	} {
		if _, err := parseExtra([]byte(text), file); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q gave %v, want %s", text, err, want)
		}
	}
}

func TestComfyUIsFolders(t *testing.T) {
	dir, raw := t.TempDir(), model(t)
	root := filepath.Join(dir, "portable", "ComfyUI")
	put(t, filepath.Join(root, "models", "diffusion_models", "krea", "a.gguf"), raw)
	put(t, filepath.Join(root, "models", "datasets", "ae.gguf"), raw) // This folder holds no models.
	put(t, filepath.Join(dir, "disk", "Lora", "b.gguf"), raw)
	put(t, filepath.Join(root, "extra_model_paths.yaml"), []byte("disk:\n  base_path: ../../disk\n  loras: |\n    Lora\n    Gone\n"))
	for _, named := range []string{root, filepath.Dir(root)} {
		f := Folders{ComfyUI: named}
		if err := f.Check(); err != nil {
			t.Error(err)
		}
		l, err := Scan(f)
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff([]string{"disk/Lora/b.gguf", "portable/ComfyUI/models/diffusion_models/krea/a.gguf"}, paths(l, dir)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", named, diff)
		}
		if len(l.Absent) != 1 || l.Absent[0].Path != filepath.Join(dir, "disk", "Gone") {
			t.Errorf("absent are %v", l.Absent)
		}
	}
	for named, want := range map[string]string{filepath.Join(dir, "nowhere"): "does not exist", filepath.Join(dir, "disk"): "main.py"} {
		if err := (Folders{ComfyUI: named}).Check(); err == nil || !strings.Contains(err.Error(), want) || !strings.Contains(err.Error(), named) {
			t.Errorf("%s gave %v, want %s", named, err, want)
		}
	}
}
