// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch_test

import (
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
)

// nativeName converts the Unix path of a Python program to this system's. Other paths stay the same.
func nativeName(path string) string {
	if runtime.GOOS != "windows" || path[0] == '/' || filepath.Ext(path) != "" || !strings.HasPrefix(filepath.Base(path), "py") {
		return path
	}
	return strings.Replace(path, "/bin/", "/Scripts/", 1) + ".exe"
}

// tree makes files below a new folder.
func tree(t *testing.T, files ...string) string {
	t.Helper()
	root := t.TempDir()
	for _, f := range files {
		path := filepath.Join(root, filepath.FromSlash(nativeName(f)))
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, nil, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	return root
}

// isolate limits the search for a Python to folders below root.
func isolate(t *testing.T, root string) {
	t.Helper()
	t.Setenv("PATH", filepath.Join(root, "WindowsApps")+string(filepath.ListSeparator)+filepath.Join(root, "bin"))
	for _, name := range []string{"HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "USERPROFILE", "APPDATA", "LOCALAPPDATA"} {
		t.Setenv(name, filepath.Join(root, "home"))
	}
}

func TestFirstSkipsTheStoreAndPrefersAGPU(t *testing.T) {
	cpuOnly, withGPU := torchtest.Python(t), torchtest.NewPC(t, "windows rtx3090").Python
	root, path := tree(t, "bin/python3"), os.Getenv("PATH")
	isolate(t, root)
	program := func(name, script string) string {
		file := filepath.Join(root, "bin", name)
		if err := os.WriteFile(file, []byte("#!/bin/sh\nPATH='"+path+"'\n"+script+"\n"), 0o700); err != nil {
			t.Fatal(err)
		}
		return file
	}
	program("python3", "echo 'Python was not found; run without arguments to install from the Microsoft Store' >&2; exit 49")
	if _, info, err := torch.First(t.Context(), torch.Search{}, torch.Config{}); !errors.Is(err, torch.ErrAbsent) || info.Python != "" {
		t.Errorf("only the Store's link: %+v, %v", info, err)
	}
	program("python", `CUDA_VISIBLE_DEVICES= exec '`+cpuOnly+`' "$@"`)
	want := program("py", `exec '`+withGPU+`' "$@"`)
	e, info, err := torch.First(t.Context(), torch.Search{}, torch.Config{})
	if err != nil {
		t.Fatal(err)
	}
	if err := e.Close(); err != nil || info.Python != want {
		t.Errorf("took %s, want %s: %v", info.Python, want, err)
	}
}

func TestFind(t *testing.T) {
	for name, tc := range map[string]struct {
		files  []string
		search func(root string) torch.Search
		want   []string
	}{
		"the one that is named": {
			nil, func(string) torch.Search { return torch.Search{Python: "/opt/python", ComfyUI: "/comfy"} }, []string{"/opt/python"},
		},
		"the portable build": {
			[]string{"ComfyUI/main.py", "ComfyUI/comfy/x", "python_embeded/python.exe"}, //nolint:misspell // theirs
			func(root string) torch.Search { return torch.Search{ComfyUI: filepath.Join(root, "ComfyUI")} },
			[]string{"python_embeded/python.exe"}, //nolint:misspell // theirs
		},
		"a virtual environment, by a folder of models": {
			[]string{"ComfyUI/main.py", "ComfyUI/comfy/x", "ComfyUI/venv/bin/python", "ComfyUI/models/diffusion_models/a.safetensors"},
			func(root string) torch.Search {
				return torch.Search{Models: []string{filepath.Join(root, "ComfyUI", "models", "diffusion_models")}}
			},
			[]string{"ComfyUI/venv/bin/python"},
		},
		"the folder around, an environment beside": {
			[]string{"ComfyUI/main.py", "ComfyUI/comfy/x", ".venv/bin/python"},
			func(root string) torch.Search { return torch.Search{ComfyUI: root} },
			[]string{".venv/bin/python"},
		},
		"own environment, named ComfyUI, found ComfyUI, PATH": {
			[]string{
				"bin/py", "home/distorch-python/bin/python", "named/.venv/bin/python",
				"home/ComfyUI-Installs/ComfyUI/ComfyUI/main.py", "home/ComfyUI-Installs/ComfyUI/ComfyUI/comfy/x", "home/ComfyUI-Installs/ComfyUI/ComfyUI/.venv/bin/python",
			},
			func(root string) torch.Search { return torch.Search{ComfyUI: filepath.Join(root, "named")} },
			[]string{"home/distorch-python/bin/python", "named/.venv/bin/python", "home/ComfyUI-Installs/ComfyUI/ComfyUI/.venv/bin/python", "bin/py"},
		},
		"the Microsoft Store's links come last": {
			[]string{"WindowsApps/python3", "WindowsApps/python", "bin/python", "bin/py"}, func(string) torch.Search { return torch.Search{} },
			[]string{"bin/python", "bin/py", "WindowsApps/python3", "WindowsApps/python"},
		},
		"PATH": {
			[]string{"bin/python3"}, func(string) torch.Search { return torch.Search{Models: []string{"/nowhere"}} }, []string{"bin/python3"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			root := tree(t, tc.files...)
			isolate(t, root)
			var got []string
			for _, c := range torch.Find(tc.search(root)) {
				if rel, err := filepath.Rel(root, c.Python); err == nil && filepath.IsLocal(rel) {
					c.Python = filepath.ToSlash(rel)
				}
				got = append(got, c.Python)
			}
			for i, path := range tc.want {
				tc.want[i] = nativeName(path)
			}
			if diff := cmp.Diff(tc.want, got); diff != "" {
				t.Error(diff)
			}
		})
	}
}

func TestFirst(t *testing.T) {
	python := torchtest.Python(t)
	e, info, err := torch.First(t.Context(), torch.Search{Python: python}, torch.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer e.Close() //nolint:errcheck // ends a process
	if info.Python != python || info.Version == "" || len(info.Devices) == 0 || info.Devices[0].ID != cpu {
		t.Errorf("%+v", info)
	}
	isolate(t, t.TempDir())
	if _, _, err := torch.First(t.Context(), torch.Search{}, torch.Config{}); !errors.Is(err, torch.ErrAbsent) {
		t.Errorf("no Python at all: %v", err)
	}
}
