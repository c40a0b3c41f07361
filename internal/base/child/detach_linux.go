// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package child

import (
	"os"
	"os/exec"
	"syscall"
)

// Detach keeps the terminal's signals from a command, and sends it SIGTERM when the thread that starts it ends.
func Detach(cmd *exec.Cmd) {
	if cmd.SysProcAttr == nil {
		cmd.SysProcAttr = &syscall.SysProcAttr{}
	}
	cmd.SysProcAttr.Setpgid, cmd.SysProcAttr.Pdeathsig = true, syscall.SIGTERM
}

func terminate(p *os.Process) error { return p.Signal(syscall.SIGTERM) }
