// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fileid

import (
	"io/fs"
	"syscall"
)

// Read returns the inode of a file, and the time of its last change in nanoseconds since 1970.
func Read(_ string, info fs.FileInfo) (inode uint64, changed int64) {
	if s, ok := info.Sys().(*syscall.Stat_t); ok {
		return s.Ino, s.Ctimespec.Nano()
	}
	return 0, 0
}
