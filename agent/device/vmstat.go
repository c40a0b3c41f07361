// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/distorch/distorch/model/tensor"
)

// parseVMStat returns the memory in use, from the output of macOS's vm_stat. Like Activity Monitor,
// it counts the memory of programs and the kernel that cannot be reclaimed, and excludes cached
// files.
func parseVMStat(text string) (tensor.Bytes, error) {
	m := regexp.MustCompile(`page size of (\d{4,6}) bytes`).FindStringSubmatch(text)
	if m == nil {
		return 0, errors.New("vm_stat names no page size")
	}
	size, _ := decimal(m[1])
	pages := map[string]int64{}
	for line := range strings.Lines(text) {
		name, value, _ := strings.Cut(line, ":")
		if n, ok := decimal(strings.Trim(value, " .\r\n")); ok && n < 1<<40 {
			pages[strings.Trim(name, `"`)] = n
		}
	}
	used := int64(0)
	for _, name := range []string{"Anonymous pages", "Pages wired down", "Pages occupied by compressor"} {
		n, ok := pages[name]
		if !ok {
			return 0, fmt.Errorf("vm_stat does not tell %q", name)
		}
		used += n
	}
	return tensor.Bytes(max(used-pages["Pages purgeable"], 0) * size), nil
}
