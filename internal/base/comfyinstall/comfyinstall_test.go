// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfyinstall

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestInstallations(t *testing.T) {
	const (
		settings = "AppData/Comfy Desktop/"
		shared   = settings + "shared_model_paths.yaml"
	)
	for name, c := range map[string]struct {
		checkouts []string
		files     map[string]string // ROOT stands for the test's folder
		want      []string
	}{
		"nothing": {checkouts: []string{"home/projects/ComfyUI"}, files: map[string]string{"home/ComfyUI/notes.txt": ""}},
		"Comfy Desktop": {
			checkouts: []string{"home/ComfyUI-Installs/ComfyUI/ComfyUI", "disk/video/ComfyUI"},
			files: map[string]string{
				settings + "installations.json": `[{"id": "cloud"}, {"id": "gone", "installPath": "ROOT/gone"},
					{"id": "a", "installPath": "ROOT/home/ComfyUI-Installs/ComfyUI", "lastLaunchedAt": 1790000000000},
					{"id": "b", "installPath": "ROOT/disk/video", "lastLaunchedAt": 1790000000001, "useSharedModels": false}]`,
				shared: "", settings + "instance-model-paths/b.yaml": "",
			},
			want: []string{"disk/video/ComfyUI, " + settings + "instance-model-paths/b.yaml", "home/ComfyUI-Installs/ComfyUI/ComfyUI, " + shared},
		},
		"Comfy Desktop on Linux": {
			checkouts: []string{"disk/git"},
			files:     map[string]string{"share/comfyui-desktop-2/installations.json": `[{"id": "a", "installPath": "ROOT/disk/git"}]`},
			want:      []string{"disk/git"},
		},
		"older Desktop": {
			files: map[string]string{"AppData/ComfyUI/config.json": `{"basePath": "ROOT/base"}`, "AppData/ComfyUI/extra_models_config.yaml": "", "base/models/x": ""},
			want:  []string{"base, AppData/ComfyUI/extra_models_config.yaml"},
		},
		"older Desktop that Comfy Desktop took over": {
			checkouts: []string{"disk/code/ComfyUI"},
			files: map[string]string{
				settings + "installations.json": `[{"id": "a", "installPath": "ROOT/disk/code", "adoptedBaseDir": "ROOT/base"}]`,
				"AppData/ComfyUI/config.json":   `{"basePath": "ROOT/base"}`, shared: "", "base/models/x": "",
			},
			want: []string{"base, " + shared},
		},
		"portable build beside damaged settings": {
			checkouts: []string{"home/ComfyUI_windows_portable_nvidia/ComfyUI_windows_portable/ComfyUI"},
			files:     map[string]string{settings + "installations.json": `[{"id"`, "AppData/ComfyUI/config.json": `{"basePath": 3}`},
			want:      []string{"home/ComfyUI_windows_portable_nvidia/ComfyUI_windows_portable/ComfyUI"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			root := filepath.ToSlash(t.TempDir())
			for _, dir := range c.checkouts {
				c.files[dir+"/main.py"], c.files[dir+"/comfy/sd.py"] = "", ""
			}
			for file, text := range c.files {
				path := filepath.Join(root, file)
				if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
					t.Fatal(err)
				}
				if err := os.WriteFile(path, []byte(strings.ReplaceAll(text, "ROOT", root)), 0o600); err != nil {
					t.Fatal(err)
				}
			}
			var got []string
			for _, in := range (User{Config: root + "/AppData", Data: root + "/share", Places: []string{root + "/home", root + "/absent"}}).Installations() {
				line := filepath.ToSlash(strings.Join(append([]string{in.Dir}, in.PathFiles...), ", "))
				got = append(got, strings.ReplaceAll(line, root+"/", ""))
			}
			if diff := cmp.Diff(c.want, got); diff != "" {
				t.Error(diff)
			}
		})
	}
}
