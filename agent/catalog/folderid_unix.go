// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

package catalog

import (
	"io/fs"
	"syscall"
)

// folderID tells a folder from every other, by whatever path.
type folderID struct {
	path          string // where the system has no numbers
	device, inode uint64
}

func folderOf(path string, info fs.FileInfo) folderID {
	if s, ok := info.Sys().(*syscall.Stat_t); ok {
		return folderID{device: uint64(s.Dev), inode: s.Ino} //nolint:unconvert // signed on some systems
	}
	return folderID{path: path}
}
