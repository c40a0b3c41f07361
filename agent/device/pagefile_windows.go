// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/windows/registry"

	"github.com/distorch/distorch/internal/base/diskspace"
	"github.com/distorch/distorch/model/tensor"
)

// readPageFiles returns the configured page files, or nil if there are none or they cannot be read.
func readPageFiles() []string {
	key, err := registry.OpenKey(registry.LOCAL_MACHINE, `SYSTEM\CurrentControlSet\Control\Session Manager\Memory Management`, registry.QUERY_VALUE)
	if err != nil {
		return nil
	}
	defer key.Close()
	files, _, _ := key.GetStringsValue("PagingFiles")
	return files
}

// freeOnDrive returns the free space of a drive such as "C:", or 0. The drive "?:" is the system's.
func freeOnDrive(drive string) tensor.Bytes {
	free, _, _ := diskspace.Read(strings.Replace(drive, "?:", os.Getenv("SystemDrive"), 1) + `\`)
	return tensor.Bytes(free)
}

// memory limits the free RAM to the amount that Windows can still commit, including the growth of
// its page files. A page file is "PATH INITIAL MAXIMUM", in MiB. Without a maximum, it grows to
// three times the RAM.
func (m memoryStatusEx) memory(pageFiles []string, free func(drive string) tensor.Bytes) Memory {
	total, available := tensor.Bytes(m.totalPhys), tensor.Bytes(m.availPhys)
	var maxSize, diskSpace tensor.Bytes
	for _, file := range pageFiles {
		fields := strings.Fields(file)
		if len(fields) == 0 {
			continue
		}
		diskSpace += free(filepath.VolumeName(fields[0]))
		if mib, err := strconv.Atoi(fields[len(fields)-1]); err == nil && mib > 0 {
			maxSize += tensor.Bytes(mib) * tensor.MiB
		} else {
			maxSize += 3 * total
		}
	}
	size := tensor.Bytes(m.totalPage) - total // totalPage is the commit limit: RAM plus page files
	commit := tensor.Bytes(m.availPage) + max(0, min(maxSize-size, diskSpace))
	return Memory{Total: total, Available: min(available, commit), Uncommittable: max(0, available-commit), Committable: max(1, commit)}
}
