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

// Version is that of the library. Releases need not understand each other.
func Version() string { return C.GoString(C.ucp_get_version_string()) }

// Fabric is this process's end.
type Fabric struct {
	c       *C.fabric
	address []byte
	ended   chan struct{} // closed when the goroutine that does UCX's work has ended

	mu       sync.Mutex
	memories []*C.memory
	waiting  map[chan error]bool // for UCX to say that something is done
	err      error               // after ended: why, beside Close
}

// Open finds RDMA devices, or whatever else UCX_TLS names. Close it.
func Open() (*Fabric, error) {
	var transports *C.char
	if os.Getenv("UCX_TLS") == "" {
		transports = C.CString("ib")
		defer C.free(unsafe.Pointer(transports))
	}
	c := (*C.fabric)(C.calloc(1, C.sizeof_fabric))
	if status := C.fabric_open(c, transports); status != C.UCS_OK {
		C.free(unsafe.Pointer(c))
		return nil, fmt.Errorf("open the RDMA devices of this machine: %w", because(status))
	}
	f := &Fabric{c: c, address: C.GoBytes(unsafe.Pointer(c.address), C.int(c.address_bytes)), ended: make(chan struct{}), waiting: map[chan error]bool{}}
	go f.run()
	return f, nil
}

var errEnded = errors.New("UCX does not work any more")

// run does UCX's work. Whoever waits for it when it ends waits no longer.
func (f *Fabric) run() {
	err := because(C.fabric_run(f.c))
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

// Close ends the fabric and its memory. Every Way is ended by then.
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

// Address is what a peer must know to connect.
func (f *Fabric) Address() []byte { return f.address }

// Map makes n bytes of memory, and the key that lets peers write to it, until Unmap or
// Close.
func (f *Fabric) Map(n int) (data, key []byte, err error) {
	c := (*C.memory)(C.calloc(1, C.sizeof_memory))
	if status := C.fabric_map(f.c, C.size_t(n), c); status != C.UCS_OK {
		C.free(unsafe.Pointer(c))
		return nil, nil, fmt.Errorf("register %d bytes with UCX: %w; the limit of locked memory (ulimit -l) may be too low", n, because(status))
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.memories = append(f.memories, c)
	key = binary.LittleEndian.AppendUint64(nil, uint64(uintptr(c.data)))
	key = append(key, C.GoBytes(c.key, C.int(c.key_bytes))...)
	return unsafe.Slice((*byte)(c.data), n), key, nil
}

// Unmap takes memory of Map back, which nobody writes to any more.
func (f *Fabric) Unmap(data []byte) {
	f.mu.Lock()
	at := slices.IndexFunc(f.memories, func(m *C.memory) bool { return m.data == unsafe.Pointer(unsafe.SliceData(data)) })
	m := f.memories[at]
	f.memories = slices.Delete(f.memories, at, at+1)
	f.mu.Unlock() // UCX may tell of a write meanwhile, and wait for it with locks of its own held
	C.fabric_unmap(f.c, m)
	C.free(unsafe.Pointer(m))
}

// handle is that of the memory that data lies in.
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

// Connect opens a way into the memory of key at a peer's address.
func (f *Fabric) Connect(address, key []byte) (*Way, error) {
	if len(key) <= 8 || len(address) == 0 {
		return nil, errKey
	}
	w := &Way{fabric: f, base: binary.LittleEndian.Uint64(key)}
	where, what := said(address, 0xff), said(key[8:], 0)
	defer C.free(where)
	defer C.free(what)
	if status := C.fabric_connect(f.c, where, &w.peer); status != C.UCS_OK {
		return nil, fmt.Errorf("connect by UCX: %w", because(status))
	}
	if status := C.ucp_ep_rkey_unpack(w.peer.handle, what, &w.key); status != C.UCS_OK {
		return nil, fmt.Errorf("read the key of a peer's memory: %w", errors.Join(because(status), w.disconnect()))
	}
	return w, nil
}

// mostRead is more than UCX reads behind the end of what is cut.
const mostRead = 32 << 10

// said copies what a peer has said for UCX, which is not told how long it is. An address
// ends with the first byte 0xff where an entry begins, a key after as many entries as its
// first bytes say, of 256 bytes at most.
func said(text []byte, end byte) unsafe.Pointer {
	return C.CBytes(append(slices.Clip(text), bytes.Repeat([]byte{end}, mostRead)...))
}

// Put writes data, which lies in memory of Map, at an offset of the peer's memory. The
// channel says when it is there, or why not; until then it must not change.
func (w *Way) Put(data []byte, at int) <-chan error {
	handle := w.fabric.handle(data)
	if handle == nil {
		panic("ucx: data to put must lie in memory of Map")
	}
	return w.fabric.wait(func(id C.uintptr_t) C.ucs_status_t {
		return C.fabric_put(w.fabric.c, &w.peer, w.key, handle, unsafe.Pointer(unsafe.SliceData(data)), C.size_t(len(data)), C.uint64_t(w.base+uint64(at)), id)
	})
}

// End fails what is under way and returns when nothing is.
func (w *Way) End() {
	C.ucp_rkey_destroy(w.key)
	_ = w.disconnect() // it has ended, whether the peer took leave or not
}

func (w *Way) disconnect() error {
	return <-w.fabric.wait(func(id C.uintptr_t) C.ucs_status_t { return C.fabric_disconnect(w.fabric.c, &w.peer, id) })
}

// waiter is who waits for one thing.
type waiter struct {
	fabric *Fabric
	done   chan error
}

// tell says that it is done, if nobody has said so.
func (w waiter) tell(err error) {
	w.fabric.mu.Lock()
	defer w.fabric.mu.Unlock()
	if w.fabric.waiting[w.done] {
		delete(w.fabric.waiting, w.done)
		w.done <- err
	}
}

// wait runs begin, which has written called with the id or says that there is nothing to
// wait for.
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
		w.tell(because(status))
	}
	return w.done
}

//export written
func written(id C.uintptr_t, status C.ucs_status_t) {
	h := cgo.Handle(id)
	w := h.Value().(waiter)
	h.Delete()
	w.tell(because(status))
}

func because(status C.ucs_status_t) error {
	if status == C.UCS_OK {
		return nil
	}
	return errors.New(C.GoString(C.ucs_status_string(status)))
}
