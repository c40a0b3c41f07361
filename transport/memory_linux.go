// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"errors"
	"fmt"
	"unsafe"

	"golang.org/x/sys/unix"
)

// newArea makes memory whose file others are given to read: who has it cannot change what
// is there, cut it, or open it again to do so.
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
	a.times = make([]uint8, size/hugePage)
	return a, nil
}

// mapHuge maps a file where huge pages fit.
func mapHuge(fd, size, prot int) (data []byte, unmap func(), err error) {
	room := uintptr(size + hugePage)
	reserved, err := unix.MmapPtr(-1, 0, nil, room, unix.PROT_NONE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS)
	if err != nil {
		return nil, nil, fmt.Errorf("find room for %d bytes of shared memory: %w", size, err)
	}
	unmap = func() { _ = unix.MunmapPtr(reserved, room) }
	at := unsafe.Add(reserved, -uintptr(reserved)&(hugePage-1))
	if _, err := unix.MmapPtr(fd, 0, at, uintptr(size), prot, unix.MAP_SHARED|unix.MAP_FIXED); err != nil {
		unmap()
		return nil, nil, fmt.Errorf("map shared memory of %d bytes: %w", size, err)
	}
	data = unsafe.Slice((*byte)(at), size)
	_ = unix.Madvise(data, unix.MADV_HUGEPAGE) // advice; the kernel may have none
	return data, unmap, nil
}

// gather puts what is passed by reference a second time on huge pages, which copies a third faster.
// Most kernels give a file none by themselves.
func (a *area) gather(at uint64, n int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for i := at / hugePage; i <= (at+uint64(n)-1)/hugePage; i++ {
		if a.times[i] < 2 {
			if a.times[i]++; a.times[i] == 2 {
				_ = unix.Madvise(a.data[i*hugePage:(i+1)*hugePage], unix.MADV_COLLAPSE) // else it stays as it is
			}
		}
	}
}

// end gives the memory back, also where others have it mapped.
func (a *area) end() {
	_ = unix.Madvise(a.data, unix.MADV_REMOVE) // else it is free when the last has unmapped it
	a.unmap()
	_ = unix.Close(a.fd)
}
