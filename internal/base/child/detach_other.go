// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !unix

package child

import (
	"os"
	"os/exec"
)

// Detach does nothing on this system.
func Detach(*exec.Cmd) {}

// terminate kills: this system has no signal for a graceful shutdown.
func terminate(p *os.Process) error { return p.Kill() }
