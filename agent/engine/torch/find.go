// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/comfyinstall"
	"github.com/distorch/distorch/internal/base/pyinstall"
	"github.com/distorch/distorch/model/tensor"
)

// Search says where a Python with PyTorch may be.
type Search struct {
	Python  string   // agent.torch.python: this one and no other
	ComfyUI string   // agent.torch.comfyui: a ComfyUI's folder, or the one around it
	Models  []string // models.dirs: one inside a ComfyUI shows where that is
}

// Candidate is a Python to try.
type Candidate struct {
	Python string // path
	From   string // why: "agent.torch.python", "ComfyUI in DIR", "python3 on PATH"
	// Personal is set if it was found through this user's home directory or PATH. Another account
	// would not find it with the same Search.
	Personal bool
}

// Find lists Pythons in the order in which they are tried. A named Python is the only one. Otherwise
// they are distorch's own environment, the Pythons of the named ComfyUIs, those of the user's other
// ComfyUIs, and those on PATH. Find looks for files and runs nothing.
func Find(s Search) []Candidate {
	if s.Python != "" {
		return []Candidate{{Python: s.Python, From: "agent.torch.python"}}
	}
	var out []Candidate
	add := func(c Candidate) {
		info, err := os.Stat(c.Python)
		if err == nil && !info.IsDir() && !slices.ContainsFunc(out, func(known Candidate) bool { return isSamePython(known.Python, c.Python) }) {
			out = append(out, c)
		}
	}
	addComfyUI := func(root string, personal bool) {
		for _, python := range environments(root) {
			add(Candidate{python, "ComfyUI in " + root, personal})
		}
	}
	if home, err := os.UserHomeDir(); err == nil {
		add(Candidate{pyinstall.VenvPython(filepath.Join(home, pyinstall.Folder)), "distorch's own environment", true})
	}
	for _, root := range comfyRoots(s) {
		addComfyUI(root, false)
	}
	for _, in := range comfyinstall.CurrentUser().Installations() {
		addComfyUI(in.Dir, true)
	}
	for _, c := range onPath() {
		add(c)
	}
	return out
}

// onPath returns the first python3, python and py on PATH. Programs in WindowsApps come last and hide
// no other, because they are usually links to the Microsoft Store.
func onPath() []Candidate {
	var found, store []Candidate
	for _, name := range []string{"python3", "python", "py"} {
		for _, dir := range filepath.SplitList(os.Getenv("PATH")) {
			path, err := exec.LookPath(filepath.Join(dir, name))
			if err != nil || !filepath.IsAbs(path) {
				continue
			}
			c := Candidate{path, name + " on PATH", true}
			if strings.EqualFold(filepath.Base(dir), "WindowsApps") {
				store = append(store, c)
				continue
			}
			found = append(found, c)
			break
		}
	}
	return append(found, store...)
}

// isSamePython reports whether two paths start the same environment. Virtual environments link to one
// program, so the folders must be equal too.
func isSamePython(a, b string) bool {
	first, errA := os.Stat(a)
	second, errB := os.Stat(b)
	return filepath.Dir(a) == filepath.Dir(b) && errA == nil && errB == nil && os.SameFile(first, second)
}

// above is how many folders lie between a folder of models and its ComfyUI.
const above = 4

// comfyRoots are the ComfyUI folders that the search knows of.
func comfyRoots(s Search) (roots []string) {
	add := func(dir string) bool {
		if !comfyinstall.IsCheckout(dir) {
			return false
		}
		if !slices.Contains(roots, dir) {
			roots = append(roots, dir)
		}
		return true
	}
	if s.ComfyUI != "" && !add(filepath.Clean(s.ComfyUI)) && !add(filepath.Join(s.ComfyUI, "ComfyUI")) {
		roots = append(roots, filepath.Clean(s.ComfyUI)) // of a build that keeps its code elsewhere
	}
	for _, dir := range s.Models {
		dir, err := filepath.Abs(dir)
		for range above {
			if err != nil || add(dir) || add(filepath.Join(dir, "ComfyUI")) {
				break
			}
			dir = filepath.Dir(dir)
		}
	}
	return roots
}

// environments returns the possible paths of a ComfyUI's Python: that of the portable build, and virtual
// environments in or beside the ComfyUI. Early versions of Comfy Desktop used envs/default.
func environments(root string) []string {
	var out []string
	for _, dir := range []string{root, filepath.Dir(root)} {
		out = append(out, filepath.Join(dir, pyinstall.Portable, "python.exe"))
		for _, env := range []string{"venv", ".venv", filepath.Join("envs", "default")} {
			out = append(out, pyinstall.VenvPython(filepath.Join(dir, env)))
		}
	}
	return out
}

// Info is what a Python's PyTorch can do.
type Info struct {
	Python  string // path
	Version string // of PyTorch, "2.9.1"
	Runtime string // "cu130", "rocm6.4", "xpu", "cpu"
	Archs   []string
	Devices []Found
}

// Found is a device as PyTorch sees it.
type Found struct {
	ID     engine.DeviceID
	Kind   string
	Model  string
	UUID   string // the driver's own: "GPU-…"
	Memory tensor.Bytes
	Arch   string
	// IsIntegrated is set for a GPU that is a part of the processor.
	IsIntegrated bool
	// BF16Via is the dtype in which a GPU without bf16 units multiplies bf16 values: f16 or f32. It is
	// empty for other devices.
	BF16Via string
	// Missing says why it cannot be used: its architecture is not in this build
	// of PyTorch (ErrArch). nil where it can.
	Missing error
}

// start is an engine whose worker runs, and what that sees.
func start(ctx context.Context, cfg Config) (*Engine, Info, error) {
	e, err := New(cfg)
	if err != nil {
		return nil, Info{}, err
	}
	w, err := e.running(ctx)
	if err != nil {
		return nil, Info{}, errors.Join(err, e.Close())
	}
	return e, w.info(), nil
}

func (w *worker) info() Info {
	h, python := w.hello, w.cfg.Python
	out := Info{Python: python, Version: h.Torch, Runtime: h.Runtime, Archs: h.Archs}
	for _, d := range h.Devices {
		f := Found{ID: engine.DeviceID(d.ID), Kind: d.Kind, Model: d.Name, UUID: d.UUID, Memory: tensor.Bytes(d.Memory), Arch: d.Arch}
		f.IsIntegrated = d.Shared || d.Integrated
		_, f.BF16Via, _ = strings.Cut(d.DTypes[tensor.BF16.String()], "/via-")
		if d.Lacks != "" {
			f.Missing = archError(python, h, d)
		}
		out.Devices = append(out.Devices, f)
	}
	return out
}

// hasGPU reports whether the PyTorch can compute on a GPU.
func (i Info) hasGPU() bool {
	return slices.ContainsFunc(i.Devices, func(d Found) bool { return d.Kind != "cpu" && d.Missing == nil })
}

// First returns an engine on the first candidate whose PyTorch can use a GPU or, without one, on the
// first whose PyTorch loads. If none loads, the error has each candidate's reason, and Info names the
// first candidate that is a Python.
func First(ctx context.Context, s Search, cfg Config) (*Engine, Info, error) {
	var (
		best *Engine
		info Info
		errs []error
	)
	for _, c := range Find(s) {
		cfg.Python = c.Python
		e, found, err := start(ctx, cfg)
		switch {
		case errors.Is(err, errStoreStub) && s.Python == "":
		case err != nil:
			errs = append(errs, fmt.Errorf("%s: %w", c.From, err))
			info.Python = cmp.Or(info.Python, c.Python)
		case best == nil || found.hasGPU():
			best, e, info = e, best, found
		}
		if e != nil {
			_ = e.Close() // it has computed nothing
		}
		if info.hasGPU() || ctx.Err() != nil {
			break
		}
	}
	switch {
	case best != nil:
		return best, info, nil
	case len(errs) == 0:
		return nil, info, fmt.Errorf("%w: found no ComfyUI, and no python3, python or py on PATH; %s", ErrAbsent, installAdvice("", ""))
	}
	return nil, info, errors.Join(errs...)
}
