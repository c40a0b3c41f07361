// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package oserror

import "syscall"

// equivalents is empty, because these systems return the POSIX codes.
var equivalents map[syscall.Errno][]syscall.Errno
