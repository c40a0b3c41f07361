// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/pyinstall"
	"github.com/distorch/distorch/internal/base/wholefile"
)

const (
	// exitUnsatisfiable is uv's exit code for requirements without a solution. Network errors have code 2.
	exitUnsatisfiable = 1
	// maxErrorWords limits how much of a program's error output the user sees.
	maxErrorWords = 60
)

// passedVariables are the user's uv settings that choose sources. Others could redirect the installation.
var passedVariables = []string{"UV_DEFAULT_INDEX", "UV_FIND_LINKS", "UV_OFFLINE", "UV_PYTHON_INSTALL_MIRROR"}

func (p Plan) uvPath() string {
	if runtime.GOOS == "windows" {
		return p.path(scratchDir + "/uv.exe")
	}
	return p.path(scratchDir + "/uv")
}

// installUV extracts uv from its verified wheel. A copy in the folder UV_FIND_LINKS replaces the download.
func (p Plan) installUV(ctx context.Context, report func(screen.Progress)) error {
	source := p.uv
	if dir := os.Getenv("UV_FIND_LINKS"); filepath.IsAbs(dir) && exists(dir, source.name()) {
		source.url = fileURL(filepath.Join(dir, source.name()))
	}
	if err := p.downloadWheels(ctx, "the installer", []wheel{source}, report); err != nil {
		return err
	}
	archive, err := p.openWheel(source)
	if err != nil {
		return err
	}
	defer archive.Close()
	return wholefile.Write(p.uvPath(), 0o755, func(w io.Writer) error {
		program, err := archive.Open("uv-" + uvVersion + ".data/scripts/" + filepath.Base(p.uvPath()))
		if err != nil {
			return err
		}
		defer program.Close()
		_, err = io.Copy(w, program)
		return err
	})
}

// createEnvironment creates the virtual environment. Unless UV_PYTHON names a Python, uv downloads one and
// verifies it against its built-in checksum. An upgrade of the system's Python then cannot break the environment.
func (p Plan) createEnvironment(ctx context.Context) error {
	choice := []string{"--managed-python", "--python", pythonVersion}
	if python := os.Getenv("UV_PYTHON"); python != "" {
		choice = []string{"--python", python}
	}
	_, err := p.runProgram(ctx, "", p.uvPath(), append([]string{"venv", p.dir, "--allow-existing", "--no-project"}, choice...)...)
	if _, hasStarted := errors.AsType[*exec.ExitError](err); hasStarted {
		return fmt.Errorf("cannot install Python. Check the internet connection, and try again. Cause: %w", err)
	}
	if err != nil {
		return fmt.Errorf("cannot start the installer uv. Check whether security software blocks it. Cause: %w", err)
	}
	return nil
}

// errUnsatisfiable is the cause of an error for requirements without a solution.
var errUnsatisfiable = errors.New("no solution")

// resolve returns the packages for requirements. Source distributions are excluded, because resolving them runs
// their code.
func (p Plan) resolve(ctx context.Context, requirements, backend string) (lock, error) {
	args := []string{"pip", "compile", "-", "--python", pyinstall.VenvPython(p.dir), "--format", "pylock.toml", "--only-binary", ":all:"}
	if backend != "" {
		args = append(args, "--torch-backend", backend)
	}
	out, err := p.runProgram(ctx, requirements, p.uvPath(), args...)
	if err == nil {
		return parseLock(out, p.dir)
	}
	exit, hasExited := errors.AsType[exitError](err)
	if hasExited && (exit.ExitCode() == exitUnsatisfiable || strings.Contains(err.Error(), "parse requirement")) {
		return lock{}, fmt.Errorf("%w: %w", errUnsatisfiable, err)
	}
	return lock{}, fmt.Errorf("cannot read the package index. Check the internet connection, and try again. Cause: %w", err)
}

// exitError is the error of a program that has started and failed.
type exitError interface {
	error
	ExitCode() int
}

// resolvePackages returns the packages of the first candidate that exists. A network error ends the search,
// so that it cannot change the version.
func (p Plan) resolvePackages(ctx context.Context) (locked lock, err error) {
	for _, c := range p.candidates {
		if locked, err = p.resolve(ctx, c.requirements(), c.backend); !errors.Is(err, errUnsatisfiable) {
			return locked, err
		}
	}
	return lock{}, fmt.Errorf("the package index has no PyTorch for this PC. Install ComfyUI on this PC instead, which brings its own. Cause: %w", err)
}

// unpackPackages installs the downloaded wheels into a virtual environment. Hard links from uv's cache avoid a second copy.
func (p Plan) unpackPackages(ctx context.Context, locked lock, venv string) error {
	size, err := p.measureUnpacked(locked.wheels)
	if err != nil {
		return err
	}
	if err := p.requireSpace(size); err != nil {
		return err
	}
	if _, err := p.runProgram(ctx, locked.requirements, p.uvPath(), "pip", "install", "-r", "-", "--python", pyinstall.VenvPython(venv),
		"--no-index", "--find-links", wheelDir, "--no-deps", "--require-hashes", "--link-mode", "hardlink"); err != nil {
		return fmt.Errorf("cannot unpack the packages. Try again, and delete %s first if this repeats. Cause: %w", p.dir, err)
	}
	return nil
}

// runProgram runs uv or Python and returns its standard output. uv then writes only below the environment's folder.
func (p Plan) runProgram(ctx context.Context, input, program string, args ...string) ([]byte, error) {
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Dir, cmd.Stdin, cmd.WaitDelay = p.dir, strings.NewReader(input), 5*time.Second
	cmd.Env = slices.DeleteFunc(cmd.Environ(), func(entry string) bool {
		name, _, _ := strings.Cut(strings.ToUpper(entry), "=")
		return strings.HasPrefix(name, "UV_") && !slices.Contains(passedVariables, name) || strings.HasPrefix(name, "DISTORCH_")
	})
	cmd.Env = append(cmd.Env, "UV_NO_CONFIG=1", "UV_SYSTEM_CERTS=1", "NO_COLOR=1",
		"UV_CACHE_DIR="+p.path(cacheDir), "UV_PYTHON_INSTALL_DIR="+p.path(pythonDir))
	if p.execute != nil {
		return p.execute(cmd)
	}
	out, err := cmd.Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		words := strings.Fields(string(exit.Stderr))
		return nil, fmt.Errorf("%s (%w)", strings.Join(words[max(0, len(words)-maxErrorWords):], " "), err)
	}
	return out, err
}
