// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

package open

import (
	"io"
	"os"
	"os/exec"
	"syscall"

	"golang.org/x/sys/unix"
)

// detach gives the browser its own session, so that Ctrl-C in this terminal does not end it.
func detach(cmd *exec.Cmd) { cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} }

// isBackgroundJob reports whether in is a terminal that belongs to another job. Reading it would
// stop this process, as in `distorch open &`.
func isBackgroundJob(in io.Reader) bool {
	f, ok := in.(*os.File)
	if !ok {
		return false
	}
	foreground, err := unix.IoctlGetInt(int(f.Fd()), unix.TIOCGPGRP)
	return err == nil && foreground != syscall.Getpgrp()
}
