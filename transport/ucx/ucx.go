// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build ucx && linux && cgo

package ucx

/*
#cgo pkg-config: ucx
#include <stdlib.h>
#include "ucx.h"
*/
import "C"

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"runtime/cgo"
	"slices"
	"sync"
	"unsafe"
)

// Version returns the UCX library's version. Different versions may be incompatible.
func Version() string { return C.GoString(C.ucp_get_version_string()) }

// Fabric is this process's UCX worker with its registered memory.
type Fabric struct {
	c       *C.fabric
	address []byte
	ended   chan struct{} // closed when the progress loop has ended

	mu       sync.Mutex
	memories []*C.memory
	waiting  map[chan error]bool // operations that UCX has not completed
	err      error               // why the progress loop has ended; nil if Close ended it
}

// Open opens the RDMA devices, or the transports that UCX_TLS names. The caller must call Close.
func Open() (*Fabric, error) {
	var transports *C.char
	if os.Getenv("UCX_TLS") == "" {
		transports = C.CString("ib")
		defer C.free(unsafe.Pointer(transports))
	}
	c := (*C.fabric)(C.calloc(1, C.sizeof_fabric))
	if status := C.fabric_open(c, transports); status != C.UCS_OK {
		C.free(unsafe.Pointer(c))
		return nil, fmt.Errorf("open the RDMA devices of this machine: %w", statusError(status))
	}
	f := &Fabric{c: c, address: C.GoBytes(unsafe.Pointer(c.address), C.int(c.address_bytes)), ended: make(chan struct{}), waiting: map[chan error]bool{}}
	go f.run()
	return f, nil
}

var errEnded = errors.New("UCX does not work any more")

// run is UCX's progress loop. When it ends, all pending operations fail.
func (f *Fabric) run() {
	err := statusError(C.fabric_run(f.c))
	f.mu.Lock()
	defer f.mu.Unlock()
	f.err = err
	for done := range f.waiting {
		done <- errors.Join(errEnded, err)
	}
	f.waiting = nil
	close(f.ended)
}

// drainMilliseconds limits how long Close waits for unsent messages. UCX 1.13 aborts the process if a worker is
// destroyed before it has answered a peer's connection request.
const drainMilliseconds = 1000

// Close closes the fabric and frees its memory. Every Way must have been ended.
func (f *Fabric) Close() error {
	f.stop()
	<-f.ended
	C.fabric_drain(f.c, drainMilliseconds)
	for _, m := range f.memories {
		C.fabric_unmap(f.c, m)
		C.free(unsafe.Pointer(m))
	}
	C.fabric_close(f.c)
	C.free(unsafe.Pointer(f.c))
	return f.err
}

func (f *Fabric) stop() { C.fabric_stop(f.c) }

// Address returns the address that a peer passes to Connect.
func (f *Fabric) Address() []byte { return f.address }

// Map allocates n bytes, and returns the key with which peers can write to them until Unmap or Close.
func (f *Fabric) Map(n int) (data, key []byte, err error) {
	c := (*C.memory)(C.calloc(1, C.sizeof_memory))
	if status := C.fabric_map(f.c, C.size_t(n), c); status != C.UCS_OK {
		C.free(unsafe.Pointer(c))
		return nil, nil, fmt.Errorf("register %d bytes with UCX: %w; the limit of locked memory (ulimit -l) may be too low", n, statusError(status))
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.memories = append(f.memories, c)
	key = binary.LittleEndian.AppendUint64(nil, uint64(uintptr(c.data)))
	key = append(key, C.GoBytes(c.key, C.int(c.key_bytes))...)
	return unsafe.Slice((*byte)(c.data), n), key, nil
}

// Unmap frees memory from Map. No write to it may be in flight.
func (f *Fabric) Unmap(data []byte) {
	f.mu.Lock()
	at := slices.IndexFunc(f.memories, func(m *C.memory) bool { return m.data == unsafe.Pointer(unsafe.SliceData(data)) })
	m := f.memories[at]
	f.memories = slices.Delete(f.memories, at, at+1)
	f.mu.Unlock() // a completion callback may wait for f.mu while it holds UCX's locks
	C.fabric_unmap(f.c, m)
	C.free(unsafe.Pointer(m))
}

// handle returns the registration of the memory that contains data, or nil.
func (f *Fabric) handle(data []byte) C.ucp_mem_h {
	f.mu.Lock()
	defer f.mu.Unlock()
	at := uintptr(unsafe.Pointer(unsafe.SliceData(data)))
	for _, m := range f.memories {
		if from := uintptr(m.data); at >= from && at+uintptr(len(data)) <= from+uintptr(m.bytes) {
			return m.handle
		}
	}
	return nil
}

// Way is a handle to one registered Memory of a peer. It is not safe for concurrent use.
type Way struct {
	fabric *Fabric
	peer   C.endpoint
	key    C.ucp_rkey_h
	base   uint64
}

var errKey = errors.New("the key of a peer's memory is too short")

// Connect opens a connection to the memory with the given key at a peer's address.
func (f *Fabric) Connect(address, key []byte) (*Way, error) {
	if len(key) <= 8 || len(address) == 0 {
		return nil, errKey
	}
	w := &Way{fabric: f, base: binary.LittleEndian.Uint64(key)}
	cAddress, cKey := paddedCopy(address, 0xff), paddedCopy(key[8:], 0)
	defer C.free(cAddress)
	defer C.free(cKey)
	if status := C.fabric_connect(f.c, cAddress, &w.peer); status != C.UCS_OK {
		return nil, fmt.Errorf("connect by UCX: %w", statusError(status))
	}
	if status := C.ucp_ep_rkey_unpack(w.peer.handle, cKey, &w.key); status != C.UCS_OK {
		return nil, fmt.Errorf("read the key of a peer's memory: %w", errors.Join(statusError(status), w.disconnect()))
	}
	return w, nil
}

// paddingBytes exceeds the distance that UCX reads beyond a truncated address or key.
const paddingBytes = 32 << 10

// paddedCopy copies a peer's address or key to C memory with padding, because UCX takes no length. An address ends at the
// first entry that starts with 0xff. A key's first bytes give its number of entries, each of at most 256 bytes.
func paddedCopy(text []byte, end byte) unsafe.Pointer {
	return C.CBytes(append(slices.Clip(text), bytes.Repeat([]byte{end}, paddingBytes)...))
}

// Put writes data, which must be in memory from Map, at an offset of the peer's memory. The channel receives the
// result, and data must not change until then.
func (w *Way) Put(data []byte, at int) <-chan error {
	handle := w.fabric.handle(data)
	if handle == nil {
		panic("ucx: data to put must lie in memory of Map")
	}
	return w.fabric.wait(func(id C.uintptr_t) C.ucs_status_t {
		return C.fabric_put(w.fabric.c, &w.peer, w.key, handle, unsafe.Pointer(unsafe.SliceData(data)), C.size_t(len(data)), C.uint64_t(w.base+uint64(at)), id)
	})
}

// End fails the writes in progress and waits for them.
func (w *Way) End() {
	C.ucp_rkey_destroy(w.key)
	_ = w.disconnect() // the connection is closed even if the peer did not respond
}

func (w *Way) disconnect() error {
	return <-w.fabric.wait(func(id C.uintptr_t) C.ucs_status_t { return C.fabric_disconnect(w.fabric.c, &w.peer, id) })
}

// waiter receives the result of one operation.
type waiter struct {
	fabric *Fabric
	done   chan error
}

// deliver delivers the result, unless one was already delivered.
func (w waiter) deliver(err error) {
	w.fabric.mu.Lock()
	defer w.fabric.mu.Unlock()
	if w.fabric.waiting[w.done] {
		delete(w.fabric.waiting, w.done)
		w.done <- err
	}
}

// wait starts an operation and returns the channel of its result. If begin returns UCS_INPROGRESS, UCX calls written
// with the id later.
func (f *Fabric) wait(begin func(id C.uintptr_t) C.ucs_status_t) <-chan error {
	w := waiter{f, make(chan error, 1)}
	f.mu.Lock()
	if f.waiting == nil {
		f.mu.Unlock()
		w.done <- errEnded
		return w.done
	}
	f.waiting[w.done] = true
	f.mu.Unlock()
	h := cgo.NewHandle(w)
	if status := begin(C.uintptr_t(h)); status != C.UCS_INPROGRESS {
		h.Delete()
		w.deliver(statusError(status))
	}
	return w.done
}

//export written
func written(id C.uintptr_t, status C.ucs_status_t) {
	h := cgo.Handle(id)
	w := h.Value().(waiter)
	h.Delete()
	w.deliver(statusError(status))
}

func statusError(status C.ucs_status_t) error {
	if status == C.UCS_OK {
		return nil
	}
	return errors.New(C.GoString(C.ucs_status_string(status)))
}
