// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"bytes"
	"os"
)

// holeBytes is the size of the blocks that stay unwritten if they are zero. It is NTFS's unit.
const holeBytes = 64 << 10

// writeSparse writes data at an offset, and skips the blocks that are zero in both data and the file.
// The copy of a sparse file is then sparse too. isNew promises that the file's range is zero.
func writeSparse(f *os.File, data []byte, offset int64, isNew bool) error {
	if !isNew && isZero(data) && punchHole(f, offset, int64(len(data))) {
		return nil // reading the holes of a resumed copy would fill the page cache with zeros
	}
	var old []byte
	start := 0 // of the bytes that are neither written nor skipped
	for at, end := 0, 0; at < len(data); at = end {
		end = min(len(data), at+holeBytes-int((offset+int64(at))%holeBytes))
		if !isZero(data[at:end]) {
			continue
		}
		if !isNew {
			old = append(old[:0], data[at:end]...)
			if _, err := f.ReadAt(old, offset+int64(at)); err != nil || !isZero(old) {
				continue
			}
		}
		if _, err := f.WriteAt(data[start:at], offset+int64(start)); err != nil {
			return err
		}
		start = end
	}
	_, err := f.WriteAt(data[start:], offset+int64(start))
	return err
}

// isZero reports whether all bytes of a non-empty slice are zero.
func isZero(b []byte) bool { return b[0] == 0 && bytes.Equal(b[1:], b[:len(b)-1]) }
