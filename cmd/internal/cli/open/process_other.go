// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !unix

package open

import (
	"io"
	"os/exec"
)

// detach does nothing: Windows starts the browser outside this console.
func detach(*exec.Cmd) {}

// isBackgroundJob reports false: Windows has no job control.
func isBackgroundJob(io.Reader) bool { return false }
