// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

package weights

import (
	"io/fs"
	"os"
	"syscall"
)

// openRenamable opens or creates a file that can be renamed and deleted while it is open.
func openRenamable(path string) (*os.File, error) {
	return os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
}

// sparse: every file is, where the file system can.
func sparse(*os.File) error { return nil }

// onDisk is how much of the disk a file takes.
func onDisk(_ string, info fs.FileInfo) int64 {
	if s, ok := info.Sys().(*syscall.Stat_t); ok {
		return s.Blocks * 512
	}
	return info.Size()
}
