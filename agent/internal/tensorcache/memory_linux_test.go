// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package tensorcache

import (
	"errors"
	"testing"

	"golang.org/x/sys/unix"
)

func TestMemoryOfEverySizeIsReturned(t *testing.T) {
	for _, n := range []int{minMappedBytes + 1, hugePageBytes, hugePageBytes + 1, 3*hugePageBytes - 1} {
		b := mapMemory(n)
		if len(b) != n {
			t.Fatalf("asked for %d bytes and got %d", n, len(b))
		}
		b[0], b[n-1] = 1, 1
		unmapMemory(b)
		if err := unix.Munmap(b[:cap(b)]); !errors.Is(err, unix.EINVAL) {
			t.Errorf("%d bytes were still mapped: %v", n, err)
		}
	}
}
