// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package pyinstall chooses the build of PyTorch for a GPU, and words the advice to install it.
//
// The advice never changes an existing Python, because any Python may be the one that runs the
// user's ComfyUI. It creates a virtual environment for distorch alone, which agents find without a
// setting. Any package may import pyinstall. It imports only the standard library.
package pyinstall

import (
	"cmp"
	"fmt"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
)

// Folder is the name of distorch's own virtual environment in the user's home directory.
const Folder = "distorch-python"

// Portable is the folder of the Python in ComfyUI's portable build.
const Portable = "python_embeded" //nolint:misspell // ComfyUI's spelling

// VenvPython returns the program of the virtual environment in dir.
func VenvPython(dir string) string {
	if runtime.GOOS == "windows" {
		return filepath.Join(dir, "Scripts", "python.exe")
	}
	return filepath.Join(dir, "bin", "python")
}

// Target describes the machine and GPU that need a PyTorch.
type Target struct {
	System string // as runtime.GOOS
	Python string // a Python of this machine; empty if none was found
	Vendor string // nvidia, amd or intel; empty for a machine without such a GPU
	Arch   string // such as sm_86; empty if unknown
	CUDA   string // the newest CUDA version that the driver supports, such as 12.8; empty if unknown
}

// Advice returns the commands that install a PyTorch for the target, as one line for a POSIX shell
// or, on Windows, for PowerShell.
func Advice(t Target) string {
	if t.System == "windows" && t.Vendor == "amd" { // PyTorch's index has no such wheels
		return "install AMD's PyTorch for Windows into a new virtual environment, " + `$HOME\` + Folder
	}
	// Without --force-reinstall, pip keeps an installed build for another GPU that has the same version.
	install := "-m pip install --force-reinstall torch"
	if index := WheelIndex(t); index != "" {
		install += " --index-url https://download.pytorch.org/whl/" + index
	}
	base := t.Python
	if strings.Contains(base, Portable) || strings.Contains(base, Folder) { // the first has no venv module
		base = ""
	}
	if t.System != "windows" {
		return fmt.Sprintf("%s -m venv ~/%s && ~/%[2]s/bin/python %s", quote(cmp.Or(base, "python3"), `'\''`), Folder, install)
	}
	note := ""
	if base == "" {
		base, note = "py", " # py comes with Python from python.org"
	}
	if quoted := quote(base, "''"); quoted != base || strings.Contains(base, `\`) {
		base = "& " + quoted
	}
	return fmt.Sprintf(`%s -m venv "$HOME\%s"; & "$HOME\%[2]s\Scripts\python.exe" %s%s`, base, Folder, install, note)
}

// quote puts a word in single quotes if a shell needs that. escaped is the shell's form of a single quote.
func quote(word, escaped string) string {
	const plain = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789/._-"
	if strings.Trim(word, plain) == "" {
		return word
	}
	return "'" + strings.ReplaceAll(word, "'", escaped) + "'"
}

// WheelIndex returns the folder of PyTorch's wheels for the target, or "" for PyPI's wheels. CUDA 12.6
// is the last with code for GPUs before Turing, and CUDA 13 needs a driver that supports it.
func WheelIndex(t Target) string {
	switch t.Vendor {
	case "amd":
		return "rocm7.2"
	case "intel":
		return "xpu"
	case "":
		return ""
	}
	if n, err := strconv.Atoi(strings.TrimPrefix(t.Arch, "sm_")); err == nil && n < 75 {
		return "cu126"
	}
	major, _, _ := strings.Cut(t.CUDA, ".")
	if n, err := strconv.Atoi(major); err == nil && n < 13 {
		return "cu128"
	}
	return "cu130"
}
