// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fileid

import (
	"io/fs"
	"unsafe"

	"golang.org/x/sys/windows"
)

// basicInfo is FILE_BASIC_INFO.
type basicInfo struct {
	_       [3]int64
	changed windows.Filetime
	_       [2]uint32
}

// Read returns the index of a file, and the time of its last change in nanoseconds since 1970. It returns zeros
// after an error, and on file systems other than NTFS, where an unchanged file can get another index.
func Read(path string, _ fs.FileInfo) (inode uint64, changed int64) {
	name, err := windows.UTF16PtrFromString(path)
	if err != nil {
		return 0, 0
	}
	const shareAll = windows.FILE_SHARE_READ | windows.FILE_SHARE_WRITE | windows.FILE_SHARE_DELETE
	file, err := windows.CreateFile(name, windows.FILE_READ_ATTRIBUTES, shareAll, nil, windows.OPEN_EXISTING, 0, 0)
	if err != nil {
		return 0, 0
	}
	defer func() { _ = windows.CloseHandle(file) }()
	var info windows.ByHandleFileInformation
	var basic basicInfo
	if !isOnNTFS(file) || windows.GetFileInformationByHandle(file, &info) != nil ||
		windows.GetFileInformationByHandleEx(file, windows.FileBasicInfo, (*byte)(unsafe.Pointer(&basic)), uint32(unsafe.Sizeof(basic))) != nil {
		return 0, 0
	}
	return uint64(info.FileIndexHigh)<<32 | uint64(info.FileIndexLow), basic.changed.Nanoseconds()
}

func isOnNTFS(file windows.Handle) bool {
	var name [windows.MAX_PATH + 1]uint16
	err := windows.GetVolumeInformationByHandle(file, nil, 0, nil, nil, nil, &name[0], uint32(len(name)))
	return err == nil && windows.UTF16ToString(name[:]) == "NTFS"
}
