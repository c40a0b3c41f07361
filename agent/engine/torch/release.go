// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/tensor"
)

// errIdle is the reason of a worker that StopIdleWorkers has ended.
var errIdle = fmt.Errorf("%w: its worker was idle", errClosed)

// Release implements engine.Releaser. The driver's context stays until the worker ends.
func (s *session) Release() bool {
	s.expand.mu.Lock()
	hasBuffers := s.expand.holders > 0
	s.expand.mu.Unlock()
	if hasBuffers || s.usable() != nil {
		return false
	}
	s.isReleased.Store(true)
	_ = s.Close() // It has no work that could fail.
	return true
}

// readListedMemory returns a released session's memory by nvidia-smi, as if the GPU were opened again. Without
// nvidia-smi, other programs count as holding nothing.
func (s *session) readListedMemory(ctx context.Context) engine.DeviceMemory {
	free := listFreeMemory(ctx, s.device)
	if free < 0 {
		return engine.DeviceMemory{Capacity: s.capacity, Available: s.capacity, Free: s.capacity}
	}
	return s.memoryFrom(reading{total: s.device.Memory, free: free})
}

// idleState is the part of an Engine that lets its workers stop and start again.
type idleState struct {
	mu         sync.Mutex
	stopsIdle  bool // StopIdleWorkers has been called
	opening    int  // calls of Open that use a worker now
	wasOpened  bool // since the last call of StopIdleWorkers
	allocators map[allocatorKey]tensor.Bytes
}

// allocatorKey identifies a result of allocatorLimit.
type allocatorKey struct {
	device     engine.DeviceID
	configured tensor.Bytes
}

// beginOpen keeps the workers running until end is called.
func (i *idleState) beginOpen() (end func()) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.opening++
	return func() {
		i.mu.Lock()
		defer i.mu.Unlock()
		i.opening--
		i.wasOpened = true
	}
}

// keepAllocatorLimit returns the limit for a new session. Once workers stop when idle, it is never below an earlier
// one. Plans count on the announced capacity, and a later reading mistakes ComfyUI's memory for the driver's context.
func (i *idleState) keepAllocatorLimit(key allocatorKey, limit tensor.Bytes) tensor.Bytes {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.allocators == nil {
		i.allocators = map[allocatorKey]tensor.Bytes{}
	}
	i.allocators[key] = max(i.allocators[key], limit)
	if i.stopsIdle {
		return i.allocators[key]
	}
	return limit
}

// StopIdleWorkers implements engine.WorkerStopper. Only the end of its process frees a CUDA context.
func (e *Engine) StopIdleWorkers() {
	if !e.mu.TryLock() { // A worker is starting.
		return
	}
	defer e.mu.Unlock()
	e.idle.mu.Lock()
	isInUse := e.idle.opening > 0 || e.idle.wasOpened
	e.idle.stopsIdle = true
	e.idle.wasOpened = false
	e.idle.mu.Unlock()
	if isInUse {
		return
	}
	for visible, start := range e.starts {
		if start.isDone() {
			e.abortStart(visible)
		}
	}
	workers := []*worker{e.worker}
	for _, d := range e.perGPU {
		workers = append(workers, d.worker)
	}
	for _, w := range workers {
		if w != nil && w.lost() == nil && !w.hasSessions() {
			w.end(errIdle)
			e.cfg.Log.Info("torch worker stopped, because it is idle", "pid", w.cmd.Process.Pid)
		}
	}
}

func (w *worker) hasSessions() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.sessions) > 0
}

// listKnownDevices is like listDevices, but does not start a worker that was stopped because it was idle.
func (e *Engine) listKnownDevices(ctx context.Context) ([]hostedDevice, error) {
	e.mu.Lock()
	common := e.worker
	isSplit := e.perGPU != nil
	e.mu.Unlock()
	if common != nil && !isSplit && errors.Is(common.lost(), errIdle) {
		return common.listDevices(), nil
	}
	return e.listDevices(ctx)
}

// checkListedMemory returns engine.ErrFull if nvidia-smi shows that a GPU without a session is too full for a new
// context. An engine that stops idle workers can then wait for free memory without a worker.
func (e *Engine) checkListedMemory(ctx context.Context, id engine.DeviceID) error {
	e.idle.mu.Lock()
	stopsIdle := e.idle.stopsIdle
	e.idle.mu.Unlock()
	if !stopsIdle {
		return nil
	}
	all, err := e.listKnownDevices(ctx)
	if err != nil {
		return err
	}
	for _, hosted := range all {
		if hosted.ID != string(id) || hosted.worker.hasSessions() {
			continue
		}
		d := e.device(hosted.worker, hosted.helloDevice)
		free := listFreeMemory(ctx, d)
		if free >= 0 && !d.InRAM() && free < minFreeMemory(d)+min(maxContext, d.Memory/8) {
			return fmt.Errorf("open %s: %w", id, newFullError(fmt.Sprintf("only %v of %v are free", free, d.Memory)))
		}
	}
	return nil
}
