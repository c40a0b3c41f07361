// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix && !linux

package tensorcache

import "golang.org/x/sys/unix"

// mapMemory returns n bytes from the operating system, or nil if it has none.
func mapMemory(n int) []byte {
	b, _ := unix.Mmap(-1, 0, n, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON) // nil after an error
	return b
}

func unmapMemory(b []byte) { _ = unix.Munmap(b) } // it fails only for memory that is not mapped
