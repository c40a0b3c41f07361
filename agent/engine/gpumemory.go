// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package engine

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/model/tensor"
)

// ErrFull is in the chain of an error about a GPU that other programs have filled. Unlike other
// errors, it passes when they free their memory.
var ErrFull = fmt.Errorf("%w: the GPU is full", ErrNoMemory)

// ErrWrongResults is in the chain of Open's error if a GPU's results differ from the exact ones by more than rounding.
// The node pack recognises its text.
var ErrWrongResults = errors.New("the GPU has failed the built-in check")

// DeviceMemory is a GPU's memory at one moment. A Capacity of 0 means that it is not known.
type DeviceMemory struct {
	// Capacity is the session's limit while no other program uses the GPU. It excludes the driver's
	// context and the engine's own overhead, and never changes.
	Capacity tensor.Bytes
	// Available is the part of Capacity that other programs leave. It includes the session's buffers.
	Available tensor.Bytes
	// Free is the memory that the driver reports as unused.
	Free tensor.Bytes
}

// Others returns the part of Capacity that other programs hold.
func (m DeviceMemory) Others() tensor.Bytes { return m.Capacity - m.Available }

// IsContended reports whether other programs have filled the GPU. Allocations then fail, or the
// driver pages, and timings say nothing about the GPU.
func (m DeviceMemory) IsContended() bool { return m.Others() > 0 && m.Free < m.Capacity/32 }

// MemoryReader is a Session whose device may be shared with other programs.
type MemoryReader interface {
	// ReadMemory asks the driver. That may take as long as a run of nvidia-smi.
	ReadMemory(ctx context.Context) (DeviceMemory, error)
	// SetLimit changes the account's limit, but not to less than is in use.
	SetLimit(ctx context.Context, limit tensor.Bytes) error
}

// PinnedMemory describes the page-locked RAM of an engine.
type PinnedMemory struct {
	Used, Budget tensor.Bytes
	Limited      bool // false: there is no budget
}

// Pinner is a Session whose host buffers are pinned only as far as a budget allows. These buffers
// have a method IsPinned() bool.
type Pinner interface {
	Pinned() PinnedMemory
	// PageableBuffer is HostBuffer without pinning, as it is beyond the budget.
	PageableBuffer(n tensor.Bytes) (Buffer, error)
}

// Supervised is a Session that runs in a worker process.
type Supervised interface {
	WorkerPID() int
	// Err returns the error with which the worker was lost, or nil.
	Err() error
}

// Releaser is a Session that can give its device back while it holds nothing.
type Releaser interface {
	// Release closes the session unless it has a buffer, and reports whether it did. A released session is not
	// lost. Its accounts stay readable, and a MemoryReader still reports the memory of other programs if it can.
	Release() bool
}

// WorkerStopper is an Engine whose worker processes hold GPU memory even without a session.
type WorkerStopper interface {
	// StopIdleWorkers ends the workers without a session, unless a device was opened since the previous call.
	// Open starts them again.
	StopIdleWorkers()
}
