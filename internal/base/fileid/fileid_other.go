// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux && !darwin && !windows

package fileid

import "io/fs"

// Read returns zeros on this system.
func Read(string, fs.FileInfo) (inode uint64, changed int64) { return 0, 0 }
