// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"io/fs"
	"os"
	"path/filepath"
	"unsafe"

	"golang.org/x/sys/windows"
)

// openRenamable opens or creates a file that can be renamed and deleted while it is open.
// os.Root passes FILE_SHARE_DELETE, and os.OpenFile does not.
func openRenamable(path string) (*os.File, error) {
	dir, err := os.OpenRoot(filepath.Dir(path))
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	return dir.OpenFile(filepath.Base(path), os.O_RDWR|os.O_CREATE, 0o600)
}

// sparse has a file take disk only where it is written.
func sparse(f *os.File) error {
	var n uint32
	_ = windows.DeviceIoControl(windows.Handle(f.Fd()), windows.FSCTL_SET_SPARSE, nil, 0, nil, 0, &n, nil) // exFAT has no such files
	return nil
}

// fileStandardInfo is FILE_STANDARD_INFO (winbase.h).
type fileStandardInfo struct {
	allocationSize, endOfFile int64
	links                     uint32
	deletePending, directory  bool
}

// onDisk returns the bytes that are allocated to a file, or its length if it cannot be opened.
func onDisk(path string, info fs.FileInfo) int64 {
	f, err := os.OpenInRoot(filepath.Split(path))
	if err != nil {
		return info.Size()
	}
	defer f.Close()
	var s fileStandardInfo
	if windows.GetFileInformationByHandleEx(windows.Handle(f.Fd()), windows.FileStandardInfo, (*byte)(unsafe.Pointer(&s)), uint32(unsafe.Sizeof(s))) != nil {
		return info.Size()
	}
	return s.allocationSize
}
