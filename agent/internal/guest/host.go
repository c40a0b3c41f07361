// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package guest runs guest children. A guest child is a process with this PC's own ComfyUI that computes the jobs
// of a client on another PC. docs/reference/endpoint.md describes its stream.
//
// The package checks the owner's consent, starts and ends the processes, and relays their frames. The child validates
// the jobs. Only package agent imports this package.
package guest

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/internal/sharing"
	"github.com/distorch/distorch/model/tensor"
)

// Code is the stable name of the reason why a stream is refused or closed.
type Code string

// The codes of refusals. Paused and LowRAM also close streams.
const (
	NotAllowed Code = "not_allowed"
	NoComfyUI  Code = "no_comfyui"
	NotFound   Code = "not_found"
	Busy       Code = "busy"
	Paused     Code = "paused"
	LowRAM     Code = "low_ram"
)

// The codes of closed streams.
const (
	Exited    Code = "exited"
	Replaced  Code = "replaced"
	GPUNeeded Code = "gpu_needed"
	Protocol  Code = "protocol"
	Stalled   Code = "stalled"
)

// Error is the reason why a stream is refused or closed.
type Error struct {
	Code    Code
	Message string
}

func (e *Error) Error() string { return e.Message }

// Files finds model files for one child, and keeps them from being evicted until Release.
type Files interface {
	// Find returns the absolute paths of those digests that the node has.
	Find(digests []string) map[string]string
	Release()
}

// Config configures a Host.
type Config struct {
	NodeName    string
	Command     []string // Without one, every stream is refused.
	Clients     []string // the names of the clients that have the owner's consent
	Dir         string   // holds the scratch folders and nothing else
	SecretFiles []string // that a child must not read
	Log         *slog.Logger

	// AllowsAllNodes is the owner's consent to the nodes of all installed packs, and to compilers.
	AllowsAllNodes bool
	// KernelsDir holds the compilers' kernels and nothing else. Empty means that no compiler may run.
	KernelsDir string

	// ReadRAM returns the state of the machine's RAM. If it is nil, children have no limit.
	ReadRAM func() (device.Memory, error)
	// RAMReserve raises the available RAM below which no child runs.
	RAMReserve tensor.Bytes

	// CheckDevice returns a device's GPU, or nil for a CPU. It returns an *Error if the device is unknown.
	CheckDevice func(device string) (*GPU, error)
	// CheckUnused returns an *Error if a stage uses a known device. Like CheckDevice, it is called under the lock that
	// Stop takes, and must not block.
	CheckUnused func(device string) error
	// NewFiles is called once for each child.
	NewFiles func() Files
	// BeginJob counts as the agent's work until end is called.
	BeginJob func() (end func())
	// FreeGPU asks other users of the GPUs to leave them. It is called at the start of each child and each job.
	FreeGPU func(context.Context)
}

// Host owns the guest children of a node, at most one for each device. Any goroutine may use it.
type Host struct {
	cfg Config

	mu       sync.Mutex
	children map[string]*session // by device
	paused   map[string]bool     // by device
	vacated  chan struct{}       // closed and replaced when a child exits
}

// NewHost deletes the scratch folders that an earlier process has left, and the kernels of a withdrawn consent.
func NewHost(cfg Config) *Host {
	if err := os.RemoveAll(cfg.Dir); err != nil {
		cfg.Log.Warn("cannot delete the scratch folders of earlier jobs", "error", err)
	}
	if !cfg.AllowsAllNodes {
		if err := os.RemoveAll(cfg.KernelsDir); err != nil {
			cfg.Log.Warn("cannot delete the kernels that jobs have compiled; delete that folder", "error", err)
		}
	}
	return &Host{cfg: cfg, children: map[string]*session{}, paused: map[string]bool{}, vacated: make(chan struct{})}
}

// CheckConsent returns an *Error unless the client may send jobs.
func (h *Host) CheckConsent(client string) error {
	switch {
	case len(h.cfg.Command) == 0:
		return &Error{NoComfyUI, fmt.Sprintf(`%s has no ComfyUI that can run jobs; click "Install ComfyUI" there, `+
			"or set its agent.direct_jobs.comfyui", h.cfg.NodeName)}
	case client == "" || !slices.Contains(h.cfg.Clients, client):
		return &Error{NotAllowed, fmt.Sprintf(`%s does not allow jobs from the client %.80q; click "Allow ComfyUI jobs" `+
			"there, or add the client to its agent.direct_jobs.clients", h.cfg.NodeName, client)}
	}
	return nil
}

// acquire makes a session the owner of its device, and returns its GPU, if any. It first ends the same client's earlier
// child there.
func (h *Host) acquire(ctx context.Context, s *session) (*GPU, error) {
	for {
		gpu, previous, err := h.tryAcquire(s)
		if err != nil || previous == nil {
			return gpu, err
		}
		previous.stop(&Error{Replaced, "another stream was opened to " + s.device})
		select {
		case <-previous.released:
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// tryAcquire is acquire, but returns the earlier session instead of waiting for it.
func (h *Host) tryAcquire(s *session) (gpu *GPU, previous *session, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.paused[s.device] {
		return nil, nil, h.describePause(s.device)
	}
	if gpu, err = h.cfg.CheckDevice(s.device); err != nil {
		return nil, nil, err
	}
	if err := h.cfg.CheckUnused(s.device); err != nil {
		return nil, nil, err
	}
	previous = h.children[s.device]
	switch {
	case previous == nil:
		h.children[s.device] = s
	case previous.client != s.client:
		return nil, nil, &Error{Busy, fmt.Sprintf("%s of %s runs another client's jobs; try again later",
			s.device, h.cfg.NodeName)}
	}
	return gpu, previous, nil
}

// release frees the device of a session whose process has exited or has never started.
func (h *Host) release(s *session) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.children, s.device)
	close(s.released)
	close(h.vacated)
	h.vacated = make(chan struct{})
}

// find returns the session that owns a device, or nil.
func (h *Host) find(device string) *session {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.children[device]
}

// HasChild reports whether a child owns a device.
func (h *Host) HasChild(device string) bool { return h.find(device) != nil }

// DescribeChild returns the client of the child that owns a device, and whether it has a job. ok is false without one.
func (h *Host) DescribeChild(device string) (client string, isWorking, ok bool) {
	s := h.find(device)
	if s == nil {
		return "", false, false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.client, s.endJob != nil, true
}

func (h *Host) describePause(device string) *Error {
	return &Error{Paused, fmt.Sprintf("%s of %s is paused; try again when it has resumed", device, h.cfg.NodeName)}
}

// SetPaused records whether a device is paused. A pause ends its child, without waiting for the exit.
func (h *Host) SetPaused(device string, isPaused bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.paused[device] = isPaused
	if s := h.children[device]; s != nil && isPaused {
		s.stop(h.describePause(device))
	}
}

// Stop ends the child on a device that a stage needs. It returns when the child has exited or ctx ends.
// CheckUnused must already refuse the device.
func (h *Host) Stop(ctx context.Context, device string) {
	s := h.find(device)
	if s == nil {
		return
	}
	s.stop(&Error{GPUNeeded, fmt.Sprintf("the agent of %s loads a model on %s", h.cfg.NodeName, device)})
	select {
	case <-s.released:
	case <-ctx.Done():
	}
}

// Running returns nil if no child owns a device. Otherwise it returns a channel that is closed when a child has
// exited.
func (h *Host) Running() <-chan struct{} {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.children) == 0 {
		return nil
	}
	return h.vacated
}

// TakeUsage returns the use of a device by its child since the previous call, or nil if it has no child.
func (h *Host) TakeUsage(device string) *sharing.GuestUsage {
	if s := h.find(device); s != nil {
		return s.takeUsage()
	}
	return nil
}
