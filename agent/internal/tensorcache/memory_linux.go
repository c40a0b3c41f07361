// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package tensorcache

import "golang.org/x/sys/unix"

const hugePageBytes = 2 << 20

// mapMemory returns n bytes from the operating system, or nil if it has none. A load waits for their page
// faults, so it asks for huge pages. The last partial one gets small pages, which wastes no memory.
func mapMemory(n int) []byte {
	whole := n / hugePageBytes * hugePageBytes
	size := n
	if whole > 0 && whole < n {
		size = whole + hugePageBytes // the kernel aligns a mapping of such a size
	}
	b, err := unix.Mmap(-1, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return nil
	}
	if whole > 0 {
		_ = unix.Madvise(b[:whole], unix.MADV_HUGEPAGE)   // a hint
		_ = unix.Madvise(b[whole:], unix.MADV_NOHUGEPAGE) // for kernels that use them by default
	}
	return b[:n]
}

func unmapMemory(b []byte) { _ = unix.Munmap(b[:cap(b)]) } // it fails only for memory that is not mapped
