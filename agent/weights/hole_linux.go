// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"os"

	"golang.org/x/sys/unix"
)

// punchHole zeroes a range of a file by deallocating it, and reports whether the file system did.
func punchHole(f *os.File, offset, size int64) bool {
	return unix.Fallocate(int(f.Fd()), unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, offset, size) == nil
}
