// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package pytorch installs Python, PyTorch and comfy-kitchen into ~/distorch-python, where agents find them.
// It also installs distorch's own ComfyUI with node packs there, for a PC's guest children.
//
// A pinned uv provides Python, resolves the packages and unpacks them. agent/fetch downloads the wheels
// in between, because it reports bytes and resumes within a file. One wheel can have 3 GB.
//
// The setup manager, the agent's assembly and the commands import it. It must not import them.
package pytorch

import (
	"context"
	"fmt"
	"os"
	"runtime"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/pyinstall"
	"github.com/distorch/distorch/internal/base/wholefile"
)

// Install blocks until PyTorch works, an error occurs or ctx ends. A later call resumes the downloads.
// It calls report on the caller's goroutine.
func (p Plan) Install(ctx context.Context, report func(screen.Progress)) error {
	return p.runLocked(ctx, func() error { return p.install(ctx, report) })
}

func (p Plan) install(ctx context.Context, report func(screen.Progress)) error {
	if err := p.prepareFolder(); err != nil {
		return err
	}
	if err := p.installUV(ctx, report); err != nil {
		return err
	}
	report(screen.Progress{Text: "Installing Python"})
	if err := p.createEnvironment(ctx); err != nil {
		return err
	}
	report(screen.Progress{Text: "Choosing packages"})
	locked, err := p.resolvePackages(ctx)
	if err != nil {
		return err
	}
	if err := p.downloadWheels(ctx, "PyTorch", locked.wheels, report); err != nil {
		return err
	}
	report(screen.Progress{Text: "Unpacking PyTorch"})
	if err := p.unpackPackages(ctx, locked, p.dir); err != nil {
		return err
	}
	report(screen.Progress{Text: "Testing PyTorch"})
	if err := p.testPyTorch(ctx); err != nil {
		return err
	}
	if err := wholefile.Bytes(p.path(completeFile), 0o644, []byte(locked.requirements)); err != nil {
		return err
	}
	for _, w := range locked.wheels {
		_ = os.Remove(p.wheelPath(w)) // ComfyUI may need the space, and runLocked deletes any rest
	}
	return nil
}

// testPyTorch computes on the CPU. The agent tests the GPU, and explains its problems.
func (p Plan) testPyTorch(ctx context.Context) error {
	_, err := p.runProgram(ctx, "", pyinstall.VenvPython(p.dir), "-I", "-c", "import torch; assert sum(torch.ones(3)) == 3")
	if err == nil {
		return nil
	}
	fix := "Install ComfyUI on this PC instead, which brings its own PyTorch"
	if runtime.GOOS == "windows" {
		fix = "Install Microsoft's Visual C++ Redistributable, which PyTorch needs, and try again"
	}
	return fmt.Errorf("the PyTorch in %s does not start. %s. Cause: %w", p.dir, fix, err)
}
