// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !unix

package cluster

import "errors"

var errFreeze = errors.New("this system cannot freeze a process; use Linux or macOS")

// Freeze stops the process without ending it; Thaw lets it go on.
func (*Process) Freeze() error { return errFreeze }

// Thaw ends what Freeze began.
func (*Process) Thaw() error { return errFreeze }
