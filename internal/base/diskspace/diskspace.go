// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package diskspace reads the size and the free space of a file system. Any package may import it.
package diskspace

// Read returns the bytes that this user can still write to the file system of dir, and its size.
// Both are 0 on a system that does not report them.
func Read(dir string) (free, total int64, err error) { return read(dir) }
