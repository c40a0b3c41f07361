// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import "golang.org/x/sys/unix"

// dropCache asks the kernel to forget what it holds of a file.
func dropCache(fd uintptr) error {
	return unix.Fadvise(int(fd), 0, 0, unix.FADV_DONTNEED)
}
