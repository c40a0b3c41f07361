// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"errors"
	"fmt"
	"unsafe"

	"golang.org/x/sys/unix"
)

// newArea allocates memory with a read-only file descriptor for peers. A peer cannot write to the file, truncate it,
// or reopen it for writing.
func newArea(n int) (_ *area, err error) {
	fd, err := unix.MemfdCreate("distorch-memory", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	if err != nil {
		return nil, fmt.Errorf("make shared memory: %w", err)
	}
	defer func() { err = errors.Join(err, unix.Close(fd)) }()
	size := (n + hugePage - 1) / hugePage * hugePage
	if err := unix.Ftruncate(fd, int64(size)); err != nil {
		return nil, fmt.Errorf("make shared memory of %d bytes: %w", size, err)
	}
	if _, err := unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, unix.F_SEAL_GROW|unix.F_SEAL_SHRINK|unix.F_SEAL_SEAL); err != nil {
		return nil, fmt.Errorf("seal shared memory: %w", err)
	}
	a := &area{}
	if a.fd, err = unix.Open(fmt.Sprintf("/proc/self/fd/%d", fd), unix.O_RDONLY|unix.O_CLOEXEC, 0); err != nil {
		return nil, fmt.Errorf("open shared memory to be read: %w", err)
	}
	if err := unix.Fchmod(fd, 0); err != nil {
		return nil, errors.Join(fmt.Errorf("close shared memory to others: %w", err), unix.Close(a.fd))
	}
	if a.data, a.unmap, err = mapHuge(fd, size, unix.PROT_READ|unix.PROT_WRITE); err != nil {
		return nil, errors.Join(err, unix.Close(a.fd))
	}
	a.refCounts = make([]uint8, size/hugePage)
	return a, nil
}

// mapHuge maps a file at an address that is aligned for huge pages.
func mapHuge(fd, size, prot int) (data []byte, unmap func(), err error) {
	reservedBytes := uintptr(size + hugePage)
	reserved, err := unix.MmapPtr(-1, 0, nil, reservedBytes, unix.PROT_NONE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS)
	if err != nil {
		return nil, nil, fmt.Errorf("find room for %d bytes of shared memory: %w", size, err)
	}
	unmap = func() { _ = unix.MunmapPtr(reserved, reservedBytes) }
	at := unsafe.Add(reserved, -uintptr(reserved)&(hugePage-1))
	if _, err := unix.MmapPtr(fd, 0, at, uintptr(size), prot, unix.MAP_SHARED|unix.MAP_FIXED); err != nil {
		unmap()
		return nil, nil, fmt.Errorf("map shared memory of %d bytes: %w", size, err)
	}
	data = unsafe.Slice((*byte)(at), size)
	_ = unix.Madvise(data, unix.MADV_HUGEPAGE) // only a hint; the kernel may have no huge pages
	return data, unmap, nil
}

// promoteToHugePages moves a range to huge pages when it is passed by reference for the second time, which makes copies a third
// faster. Most kernels do not use huge pages for files by default.
func (a *area) promoteToHugePages(at uint64, n int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for i := at / hugePage; i <= (at+uint64(n)-1)/hugePage; i++ {
		if a.refCounts[i] < 2 {
			if a.refCounts[i]++; a.refCounts[i] == 2 {
				_ = unix.Madvise(a.data[i*hugePage:(i+1)*hugePage], unix.MADV_COLLAPSE) // on failure it keeps its small pages
			}
		}
	}
}

// end frees the memory, even if peers still map it.
func (a *area) end() {
	_ = unix.Madvise(a.data, unix.MADV_REMOVE) // on failure it is freed with the last mapping
	a.unmap()
	_ = unix.Close(a.fd)
}
