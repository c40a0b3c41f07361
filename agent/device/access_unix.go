// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

package device

import "golang.org/x/sys/unix"

// accessible reports whether this process may read and write a file. It does not open the file,
// because that would wake the GPU.
func accessible(file string) bool { return unix.Access(file, unix.R_OK|unix.W_OK) == nil }
