// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux || darwin

package diskspace

import (
	"fmt"

	"golang.org/x/sys/unix"
)

func read(dir string) (free, total int64, err error) {
	var s unix.Statfs_t
	if err := unix.Statfs(dir, &s); err != nil {
		return 0, 0, fmt.Errorf("%s: %w", dir, err)
	}
	block := int64(s.Bsize) //nolint:unconvert // 32 bits on darwin
	return int64(s.Bavail) * block, int64(s.Blocks) * block, nil
}
