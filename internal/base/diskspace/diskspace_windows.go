// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diskspace

import (
	"fmt"

	"golang.org/x/sys/windows"
)

func read(dir string) (free, total int64, err error) {
	name, err := windows.UTF16PtrFromString(dir)
	if err != nil {
		return 0, 0, err
	}
	var own, all uint64
	if err := windows.GetDiskFreeSpaceEx(name, &own, &all, nil); err != nil {
		return 0, 0, fmt.Errorf("%s: %w", dir, err)
	}
	return int64(own), int64(all), nil
}
