// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"context"
	"errors"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/agent/engine"
)

// The values of Config.Workers.
const (
	workersAuto   = "auto"
	workersSingle = "single"
	workersPerGPU = "per-gpu"
)

var errEngineClosed = errors.New("the torch engine is closed")

// hostedDevice is a device with the worker that described it. That worker may have ended.
type hostedDevice struct {
	helloDevice
	worker  *worker
	visible string // CUDA_VISIBLE_DEVICES of the GPU's own worker; empty: it is in the common worker
}

// needsWorkerPerGPU reports whether each NVIDIA GPU gets its own process. On Windows, copies from
// pinned memory can fail in a process that has initialised several GPUs.
func needsWorkerPerGPU(setting string, h hello) bool {
	gpus := 0
	for _, d := range h.Devices {
		if d.Kind == "cuda" {
			gpus++
		}
	}
	return gpus > 1 && (setting == workersPerGPU || setting == workersAuto && h.System == systemWindows)
}

// visibleName returns the value of CUDA_VISIBLE_DEVICES that selects only this GPU. inherited is
// the variable's value in the agent.
func visibleName(d helloDevice, inherited string) string {
	index := strings.TrimPrefix(d.ID, "cuda:")
	i, _ := strconv.Atoi(index) // the worker numbers its GPUs
	if names := strings.Split(inherited, ","); inherited != "" && i < len(names) {
		return strings.TrimSpace(names[i])
	}
	if strings.HasPrefix(d.UUID, "GPU-") {
		return d.UUID
	}
	return index
}

// localName returns the worker's own name for a device.
func (w *worker) localName(id engine.DeviceID) string {
	if w.cfg.visible != "" {
		return "cuda:0"
	}
	return string(id)
}

// listDevices returns the devices of the worker's hello.
func (w *worker) listDevices() (all []hostedDevice) {
	for _, d := range w.hello.Devices {
		all = append(all, hostedDevice{helloDevice: d, worker: w})
	}
	return all
}

// listDevices returns all devices, and starts the workers that have to describe them.
func (e *Engine) listDevices(ctx context.Context) ([]hostedDevice, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.perGPU != nil && !e.closed {
		return slices.Clone(e.perGPU), nil
	}
	common, err := e.ensureWorker(ctx, &e.worker, "")
	if err != nil {
		return nil, err
	}
	all := common.listDevices()
	if !needsWorkerPerGPU(e.cfg.Workers, common.hello) {
		return all, nil
	}
	common.end(errClosed) // it starts again if the CPU is opened
	for i := range all {
		if d := &all[i]; d.Kind == "cuda" && d.Lacks == "" {
			d.visible = visibleName(d.helloDevice, os.Getenv("CUDA_VISIBLE_DEVICES"))
			if e.cfg.Only != "" && string(e.cfg.Only) != d.ID {
				continue
			}
			if err := e.startGPUWorker(ctx, d); err != nil { // Open tries again
				e.cfg.Log.Warn("cannot start the worker of a GPU", "device", d.ID, "error", err)
			}
		}
	}
	e.perGPU = all
	e.split.Store(true)
	return slices.Clone(all), ctx.Err()
}

// startGPUWorker starts a GPU's own worker unless it runs. The GPU is then described by that worker,
// which chooses kernels for it alone. The caller holds e.mu.
func (e *Engine) startGPUWorker(ctx context.Context, d *hostedDevice) error {
	w, err := e.ensureWorker(ctx, &d.worker, d.visible)
	if err != nil {
		return err
	}
	for _, own := range w.hello.Devices {
		if own.Kind == "cuda" {
			own.ID = d.ID
			if !strings.HasPrefix(own.UUID, "GPU-") {
				own.UUID = d.UUID
			}
			d.helloDevice = own
			return nil
		}
	}
	w.end(errClosed)
	return errors.New("PyTorch finds no GPU with CUDA_VISIBLE_DEVICES=" + d.visible + "; set agent.torch.workers to single")
}

// workerOf returns the running worker of a device.
func (e *Engine) workerOf(ctx context.Context, d hostedDevice) (*worker, error) {
	if d.visible == "" {
		return e.running(ctx)
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	own := &e.perGPU[slices.IndexFunc(e.perGPU, func(o hostedDevice) bool { return o.ID == d.ID })]
	if err := e.startGPUWorker(ctx, own); err != nil {
		return nil, err
	}
	return own.worker, nil
}

// ensureWorker returns the worker in slot, which it replaces if that is nil or lost. The caller
// holds e.mu.
func (e *Engine) ensureWorker(ctx context.Context, slot **worker, visible string) (*worker, error) {
	if e.closed {
		return nil, errEngineClosed
	}
	if old := *slot; old != nil {
		if old.lost() == nil && old.cfg.visible == visible {
			return old, nil
		}
		old.end(errClosed)
	}
	w, err := e.awaitStart(ctx, visible)
	if err != nil {
		return nil, err
	}
	*slot = w
	e.cfg.Log.Info("torch worker started", "pid", w.cmd.Process.Pid, "python", e.cfg.Python, "torch", w.hello.Torch, "runtime", w.hello.Runtime)
	return w, nil
}

// WorkerPID implements engine.Supervised.
func (s *session) WorkerPID() int { return s.worker.cmd.Process.Pid }

// Err implements engine.Supervised.
func (s *session) Err() error {
	err := s.worker.lost()
	if s.isReleased.Load() { // It is read second, because the worker stops after the release.
		return nil
	}
	return err
}
