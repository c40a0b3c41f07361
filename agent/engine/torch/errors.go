// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"errors"
	"fmt"
	"os/exec"
	"runtime"
	"strings"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/pyinstall"
)

// The errors of a Python that cannot serve. Each comes with its fix.
var (
	ErrAbsent = errors.New("no PyTorch")
	ErrBroken = errors.New("PyTorch does not load")
	ErrTooOld = errors.New("PyTorch is too old")
	ErrArch   = errors.New("PyTorch has no code for this GPU")
)

// ErrWorkerLost is in the chain of every error of a session whose worker
// process crashed, hung or said what it should not; so is engine.ErrLost.
var ErrWorkerLost error = workerLostError{}

// workerLostError is the prefix of a reason. It omits the text of engine.ErrLost, because reports of a
// lost device begin with that fact.
type workerLostError struct{}

func (workerLostError) Error() string { return "torch worker" }
func (workerLostError) Unwrap() error { return engine.ErrLost }

// errClosed is the error of work on a closed session.
var errClosed = errors.New("the session is closed")

// errStoreStub is the program that Windows has under Python's names until Python is installed.
var errStoreStub = fmt.Errorf("%w: it is only a link to the Microsoft Store", ErrAbsent)

// exitStoreStub is that program's exit code.
const exitStoreStub = 9009

// installAdvice returns the fix for a Python that cannot be used. arch is an NVIDIA GPU's, or empty
// if the GPU is not known.
func installAdvice(python, arch string) string {
	if arch == "" {
		return "`distorch doctor` prints the commands that install PyTorch for this machine, or set agent.torch.python to a Python that has it"
	}
	return "run " + pyinstall.Advice(pyinstall.Target{System: runtime.GOOS, Python: python, Vendor: "nvidia", Arch: arch})
}

// startError returns the reason why a process sent no hello.
func startError(python string, ended, read error, said *tail) error {
	exit, ok := errors.AsType[*exec.ExitError](ended)
	switch {
	case !ok:
		return fmt.Errorf("%w: %s did not report: %w%s", ErrWorkerLost, python, read, said.said())
	case exit.ExitCode() == exitAbsent:
		return fmt.Errorf("%w in %s; %s", ErrAbsent, python, installAdvice(python, ""))
	case exit.ExitCode() == exitBroken:
		return fmt.Errorf("%w in %s%s; %s", ErrBroken, python, said.said(), installAdvice(python, ""))
	case exit.ExitCode() == exitTooOld: // the bootstrap knows the oldest
		return fmt.Errorf("%w: %s has %s, 2.4 or newer is needed; %s", ErrTooOld, python, said.last(), installAdvice(python, ""))
	case exit.ExitCode() == exitStoreStub, strings.Contains(said.said(), "Microsoft Store"):
		return fmt.Errorf("%s: %w", python, errStoreStub)
	}
	return fmt.Errorf("%w: %s exited at startup: %w%s", ErrWorkerLost, python, ended, said.said())
}

// archError reports that a GPU needs another build of PyTorch.
func archError(python string, h hello, d helloDevice) error {
	arch := d.Lacks
	if !strings.HasPrefix(arch, "sm_") {
		arch = ""
	}
	return fmt.Errorf("%w: %s (%s) is %s, PyTorch %s+%s in %s has %s; %s",
		ErrArch, d.ID, d.Name, d.Lacks, h.Torch, h.Runtime, python, strings.Join(h.Archs, " "), installAdvice(python, arch))
}
