// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

package cluster

import "syscall"

// Freeze stops the process without ending it; Thaw lets it go on.
func (p *Process) Freeze() error { return p.Signal(syscall.SIGSTOP) }

// Thaw ends what Freeze began.
func (p *Process) Thaw() error { return p.Signal(syscall.SIGCONT) }
