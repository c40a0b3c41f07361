// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package tensorcache

import (
	"unsafe"

	"golang.org/x/sys/windows"
)

// mapMemory returns n bytes from the operating system, or nil if it has none.
func mapMemory(n int) []byte {
	address, err := windows.VirtualAlloc(0, uintptr(n), windows.MEM_RESERVE|windows.MEM_COMMIT, windows.PAGE_READWRITE)
	if err != nil {
		return nil
	}
	return unsafe.Slice(*(**byte)(unsafe.Pointer(&address)), n)
}

func unmapMemory(b []byte) {
	_ = windows.VirtualFree(uintptr(unsafe.Pointer(&b[0])), 0, windows.MEM_RELEASE) // it fails only for memory that is not mapped
}
