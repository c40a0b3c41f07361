// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/tensor"
)

// The systems that a worker reports, besides Go's names of the others.
const (
	systemWindows = "windows"
	systemWSL     = "wsl"
)

// fragments is the divisor of the part of a device's limit that is left to fragmentation in
// PyTorch's allocator.
const fragments = 64

// maxContext bounds the memory that counts as the driver's context. The driver does not report the
// context apart from other programs, so memory in use beyond this counts as theirs.
const maxContext = tensor.GiB

// minFreeToOpen is the free memory below which a GPU is too full to be opened and calibrated. A
// large GPU needs a 32nd of its memory, as in engine.DeviceMemory.IsContended.
const minFreeToOpen = 512 * tensor.MiB

// reading is the driver's count of a GPU's memory. total is 0 if the driver reports nothing.
type reading struct {
	total, free tensor.Bytes
	reserved    tensor.Bytes // by the worker's allocator
}

func (a *answer) reading() reading {
	return reading{tensor.Bytes(a.Total), tensor.Bytes(a.Free), tensor.Bytes(a.Reserved)}
}

// allocatorLimit returns the most that PyTorch's allocator may hold of a GPU without other programs.
// configured is the user's limit. 0 means no limit.
func allocatorLimit(d engine.Device, r reading, configured tensor.Bytes) tensor.Bytes {
	var limit tensor.Bytes
	switch {
	case r.total > 0:
		limit = r.total - min(max(r.total-r.free-r.reserved, 0), maxContext, r.total/8)
	case d.Shared:
		limit = d.Memory
	}
	if limit == 0 || configured > 0 && configured < limit {
		return configured
	}
	return limit
}

// usablePart returns the part of an allocator's limit that is left for the account.
func (s *session) usablePart(limit tensor.Bytes) tensor.Bytes {
	if limit -= s.fixed; !s.device.Unified {
		limit -= limit / fragments
	}
	return max(limit, 0)
}

func (s *session) memoryFrom(r reading) engine.DeviceMemory {
	m := engine.DeviceMemory{Capacity: s.capacity, Available: s.capacity, Free: r.free}
	// The context grows as kernels are loaded. A small shortage is taken from the fragmentation margin.
	if now := s.usablePart(r.free + r.reserved); r.total > 0 && now < s.capacity-s.capacity/fragments {
		m.Available = now
	}
	return m
}

// listFreeMemory returns a GPU's free memory by nvidia-smi, or -1.
func listFreeMemory(ctx context.Context, d engine.Device) tensor.Bytes {
	if d.Kind == "cuda" {
		for _, g := range device.Discover(ctx, device.Options{Brief: true}).GPUs {
			if g.UUID == d.UUID && g.MemoryUsed+g.MemoryFree > 0 {
				return g.MemoryFree
			}
		}
	}
	return -1
}

// listedFree returns listFreeMemory on Windows, where CUDA's own count may omit other programs. Elsewhere it is -1.
func listedFree(ctx context.Context, d engine.Device) int64 {
	if !d.Pages {
		return -1
	}
	return int64(listFreeMemory(ctx, d))
}

// minFreeMemory returns the free memory that a GPU needs to be opened, beside the driver's context.
func minFreeMemory(d engine.Device) tensor.Bytes {
	return min(max(minFreeToOpen, d.Memory/32), d.Memory/8)
}

// newFullError returns an engine.ErrFull with the sizes.
func newFullError(sizes string) error {
	return fmt.Errorf("%w (%s); it is used as soon as other programs free memory", engine.ErrFull, sizes)
}

// openDevice opens the session in its worker, sets its capacity, and returns the memory. configured
// is the user's limit, or 0.
func (s *session) openDevice(ctx context.Context, configured tensor.Bytes) (engine.DeviceMemory, error) {
	d := s.device
	a, err := s.worker.ask(ctx, map[string]any{
		"op": "open", "s": s.id, "device": s.worker.localName(d.ID), "staging": s.engine.cfg.Pinned >= 0,
		"listed_free": listedFree(ctx, d), "min_free": int64(minFreeMemory(d)),
	}, nil)
	if a.Kind == "memory" && !d.InRAM() {
		err = newFullError(a.Err)
	}
	if err != nil {
		return engine.DeviceMemory{}, err
	}
	s.fixed = tensor.Bytes(a.Fixed)
	// Opening loads libraries, which enlarges the context. An earlier reading would count that growth
	// as another program's memory.
	r, err := s.readDriver(ctx)
	if err != nil {
		return engine.DeviceMemory{}, err
	}
	limit := s.engine.idle.keepAllocatorLimit(allocatorKey{d.ID, configured}, allocatorLimit(d, r, configured))
	if s.capacity = s.usablePart(limit); limit > 0 && s.capacity == 0 {
		return engine.DeviceMemory{}, fmt.Errorf("%w: %v are allowed, PyTorch's libraries keep %v; raise agent.memory", engine.ErrNoMemory, limit, s.fixed)
	}
	return s.memoryFrom(r), nil
}

// readDriver returns the driver's current count of the device's memory.
func (s *session) readDriver(ctx context.Context) (reading, error) {
	a, err := s.worker.ask(ctx, map[string]any{"op": "memory", "s": s.id, "listed_free": listedFree(ctx, s.device)}, nil)
	if err != nil {
		return reading{}, fmt.Errorf("read the free memory of %s: %w", s.device.ID, err)
	}
	return a.reading(), nil
}

// ReadMemory implements engine.MemoryReader.
func (s *session) ReadMemory(ctx context.Context) (engine.DeviceMemory, error) {
	if s.isReleased.Load() {
		return s.readListedMemory(ctx), nil
	}
	r, err := s.readDriver(ctx)
	if err != nil {
		return engine.DeviceMemory{}, err
	}
	return s.memoryFrom(r), nil
}

// SetLimit implements engine.MemoryReader. PyTorch's allocator enforces the limit too, so that the
// driver does not page.
func (s *session) SetLimit(ctx context.Context, limit tensor.Bytes) error {
	if s.capacity == 0 || s.device.Unified {
		return nil
	}
	limit = s.account.SetLimit(min(limit, s.capacity))
	if s.isReleased.Load() {
		return nil
	}
	allowed := limit + limit/(fragments-1) + s.fixed
	if _, err := s.worker.ask(ctx, map[string]any{"op": "limit", "s": s.id, "limit": int64(allowed)}, nil); err != nil {
		return fmt.Errorf("limit the memory of %s: %w", s.device.ID, err)
	}
	return nil
}
