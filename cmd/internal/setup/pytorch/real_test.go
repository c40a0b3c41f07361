// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build uv

// These tests run the real uv and download from PyPI. `make test-uv` runs them.

package pytorch

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

func newRealPlan(t *testing.T, inventory device.Inventory, preferred Versions) Plan {
	useNewHome(t)
	p, err := NewPlan(inventory, preferred)
	must(t, err)
	return p
}

func TestRealInstallation(t *testing.T) {
	p := newRealPlan(t, device.Inventory{}, Versions{})
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	err := p.Install(ctx, func(r screen.Progress) {
		if r.Done > 50e6 {
			interrupt()
		}
	})
	if !errors.Is(err, context.Canceled) || Inspect().IsComplete {
		t.Fatalf("the interrupted installation returned %v", err)
	}
	var downloads []screen.Progress
	must(t, p.Install(t.Context(), func(r screen.Progress) {
		if r.Total > p.uv.size {
			downloads = append(downloads, r)
		}
	}))
	if last := downloads[len(downloads)-1]; downloads[0].Done <= 50e6 || last.Done != last.Total {
		t.Errorf("progress went from %+v to %+v", downloads[0], last)
	}
	python := torch.Find(torch.Search{})[0].Python
	out, err := exec.Command(python, "-c", "import comfy_kitchen, torch; print(torch.__version__, torch.eye(4).mm(torch.eye(4)).numpy().sum())").CombinedOutput()
	t.Logf("resumed at %q, and Python printed %s", downloads[0].Text, out)
	if err != nil || python != Inspect().Python || !strings.Contains(string(out), " 4.0") || !Inspect().IsComplete {
		t.Errorf("the agent's Python %s: %v, %+v", python, err, Inspect())
	}
	if entries, _ := os.ReadDir(filepath.Dir(p.dir)); len(entries) != 1 || exists(p.dir, scratchDir) {
		t.Errorf("downloads are left, or the home directory has other files: %v", entries)
	}
}

func TestPinnedWheelsContainUV(t *testing.T) {
	p := newRealPlan(t, device.Inventory{}, Versions{})
	must(t, p.prepareFolder())
	for platform, w := range uvWheels {
		must(t, p.fetchWheels(t.Context(), []wheel{w}))
		archive, err := p.openWheel(w)
		must(t, err)
		defer archive.Close()
		name := "uv-" + uvVersion + ".data/scripts/uv"
		if platform == "windows/amd64" {
			name += ".exe"
		}
		_, err = archive.Open(name)
		must(t, err)
	}
}

// TestStandInWheels installs small wheels, whose module torch is a file of this test.
func TestStandInWheels(t *testing.T) {
	wheels, site := t.TempDir(), t.TempDir()
	if out, err := exec.Command("python3", "../../../../tools/python/stand_in_wheels.py", wheels, site).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	t.Setenv("UV_FIND_LINKS", wheels)
	t.Setenv("UV_OFFLINE", "1")
	t.Setenv("UV_VENV_CLEAR", "1") // must be ignored
	p := newRealPlan(t, nvidiaPC("sm_86", "13.0"), Versions{Torch: "2.5.99+cu128", Kitchen: "0.2.999"})
	expectError(t, p.Install(t.Context(), ignoreProgress), "does not start")
	if Inspect().IsComplete {
		t.Error("a broken PyTorch counts as installed")
	}
	must(t, os.WriteFile(filepath.Join(site, "torch.py"), []byte("def ones(n): return [1] * n"), 0o644))
	must(t, p.Install(t.Context(), ignoreProgress))

	must(t, p.prepareFolder())
	must(t, p.installUV(t.Context(), ignoreProgress))
	must(t, p.createEnvironment(t.Context()))
	backends := []string{"rocm7.2", "xpu"}
	for backend := range cudaBackends {
		backends = append(backends, backend)
	}
	for _, backend := range backends {
		p.candidates = []candidate{{backend: backend}}
		_, err := p.resolvePackages(t.Context())
		must(t, err)
	}

	// This index lists neither sizes nor checksums.
	var isDown atomic.Bool
	index := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch name := filepath.Base(r.URL.Path); {
		case isDown.Load():
			w.WriteHeader(http.StatusServiceUnavailable)
		case strings.HasSuffix(name, ".whl"):
			http.ServeFile(w, r, filepath.Join(wheels, name))
		default:
			files, _ := filepath.Glob(filepath.Join(wheels, strings.ReplaceAll(name, "-", "_")+"-*"))
			io.WriteString(w, `<a href="`+filepath.Base(files[0])+`">wheel</a>`)
		}
	}))
	defer index.Close()
	os.Unsetenv("UV_FIND_LINKS")
	os.Unsetenv("UV_OFFLINE")
	t.Setenv("UV_DEFAULT_INDEX", index.URL)
	p.candidates = []candidate{{}}
	isDown.Store(true)
	expectError(t, p.Install(t.Context(), ignoreProgress), "cannot read the package index")
	isDown.Store(false)
	must(t, p.Install(t.Context(), ignoreProgress))
}

func TestPreferredVersionsAreResolved(t *testing.T) {
	p := newRealPlan(t, device.Inventory{}, Versions{Torch: "2.9.1+cu128", Kitchen: "0.2.31"})
	must(t, p.prepareFolder())
	must(t, p.installUV(t.Context(), ignoreProgress))
	must(t, p.createEnvironment(t.Context()))
	locked, err := p.resolvePackages(t.Context())
	if !strings.Contains(locked.requirements, "torch==2.9.1 ") || !strings.Contains(locked.requirements, "comfy-kitchen==0.2.31 ") {
		t.Errorf("got %s, %v", locked.requirements, err)
	}
}
