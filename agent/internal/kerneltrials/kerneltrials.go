// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package kerneltrials owns the trial results of a node's devices. It obtains them at startup,
// repeats incomplete trials while the node is idle, and checks the kernels of each stage before it
// loads.
//
// agent/trial runs and stores the trials. Only package agent imports this package.
package kerneltrials

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/internal/kernels"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Result is the outcome of one kernel's trial in one dtype.
type Result struct {
	kernels.Trial
	// Transient is set if the trial must be repeated, because it did not run or was disturbed.
	Transient bool
}

// Config configures a Manager.
type Config struct {
	// Results returns the results of a device, as trial.Cache.Results does. Nil disables the trials.
	Results func(ctx context.Context, s torch.KernelSession) []Result
	// Session returns the session in which a device's stages run.
	Session func(device string) (engine.Session, error)
	// Acquire opens a device that was released, and keeps it open until release is called. It may be nil.
	Acquire func(ctx context.Context, device string) (release func(), err error)
	// Idle reports whether no run is open and nothing loads, and signals the next change.
	Idle func() (bool, <-chan struct{})
	// Publish changes a device in the node's record.
	Publish func(ctx context.Context, device string, change func(*pb.Device))
}

// Manager holds the results of all devices. Its methods may be called concurrently.
type Manager struct {
	cfg     Config
	wake    chan struct{}    // holds a token when pending has grown
	running longlock.RWMutex // held while a trial's worker may hold device memory

	mu      sync.Mutex
	results map[string][]Result // by device
	pending []string            // devices whose results are incomplete or outdated
}

// New returns a Manager without results.
func New(cfg Config) *Manager {
	return &Manager{cfg: cfg, wake: make(chan struct{}, 1), results: map[string][]Result{}}
}

// startupBudget limits how long the trials of one device delay its registration. They normally end
// well before it, so that the first deployment already finds all kernels.
const startupBudget = 30 * time.Second

var (
	errStartupBudget = errors.New("the trials take too long to wait for them at startup")
	errPreempted     = errors.New("a deployment needs the device")
)

// Prepare obtains the results of a device before it is registered, unless it has some. Run completes
// the trials that did not finish.
func (m *Manager) Prepare(ctx context.Context, device string) {
	m.mu.Lock()
	_, prepared := m.results[device]
	m.mu.Unlock()
	if prepared {
		return
	}
	ctx, cancel := context.WithTimeoutCause(ctx, startupBudget, errStartupBudget)
	defer cancel()
	m.update(ctx, device)
}

// update replaces the results of a device, and keeps the device pending if some are transient.
func (m *Manager) update(ctx context.Context, device string) {
	if m.cfg.Results == nil {
		return
	}
	if m.cfg.Acquire != nil {
		release, err := m.cfg.Acquire(ctx, device)
		if err != nil {
			return // The GPU may be full. It stays pending.
		}
		defer release()
	}
	s, err := m.cfg.Session(device)
	if err != nil {
		return // The device is lost. It stays pending if it was.
	}
	session, ok := s.(torch.KernelSession)
	if !ok {
		return
	}
	m.running.Lock()
	results := m.cfg.Results(ctx, session)
	m.running.Unlock()
	incomplete := slices.ContainsFunc(results, func(r Result) bool { return r.Transient })
	m.mu.Lock()
	m.results[device] = keepMeasured(results, m.results[device])
	m.pending = slices.DeleteFunc(m.pending, func(name string) bool { return name == device })
	m.mu.Unlock()
	if incomplete {
		m.markPending(device)
	}
}

// keepMeasured returns the new results, but keeps an old one whose trial could not be repeated. A
// deployment may be using that kernel.
func keepMeasured(results, old []Result) []Result {
	for i, r := range results {
		j := slices.IndexFunc(old, func(o Result) bool { return o.Kernel == r.Kernel && o.DType == r.DType })
		if r.Transient && r.Speedup == 0 && j >= 0 && old[j].Speedup > 0 {
			results[i] = old[j]
		}
	}
	return results
}

func (m *Manager) markPending(device string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !slices.Contains(m.pending, device) {
		m.pending = append(m.pending, device)
	}
	select {
	case m.wake <- struct{}{}:
	default:
	}
}

// The time for which the node must be idle before a retry. It doubles after each retry that leaves
// results incomplete, because each one starts a Python process.
const (
	minRetryDelay = 5 * time.Second
	maxRetryDelay = 10 * time.Minute
)

// Run retries incomplete trials and publishes their results until ctx ends.
func (m *Manager) Run(ctx context.Context) error {
	for delay := minRetryDelay; ; {
		m.mu.Lock()
		pending := slices.Clone(m.pending)
		m.mu.Unlock()
		wake := m.wake
		var rested <-chan time.Time
		var changed <-chan struct{}
		if len(pending) == 0 {
			delay = minRetryDelay
		} else {
			var idle bool
			if idle, changed = m.cfg.Idle(); idle {
				rested = time.After(delay)
			}
			wake = nil
		}
		select {
		case <-wake:
		case <-changed:
		case <-rested:
			m.retry(ctx, pending, changed)
			delay = backoff.Double(delay, minRetryDelay, maxRetryDelay)
		case <-ctx.Done():
			return nil
		}
	}
}

// retry updates devices until needed signals that the node is no longer idle.
func (m *Manager) retry(ctx context.Context, devices []string, needed <-chan struct{}) {
	idle, cancel := context.WithCancelCause(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel(nil)
	wg.Go(func() {
		select {
		case <-needed:
			cancel(errPreempted)
		case <-idle.Done():
		}
	})
	for _, device := range devices {
		if idle.Err() != nil {
			return
		}
		m.update(idle, device)
		m.cfg.Publish(ctx, device, m.Describe)
	}
}

// Wait blocks until no trial holds device memory. The caller must first mark the node as busy, which
// cancels a retry.
func (m *Manager) Wait() {
	m.running.Lock()
	m.running.Unlock() //nolint:staticcheck // The lock is only waited for.
}

// Describe sets the trial results in a device's record.
func (m *Manager) Describe(d *pb.Device) {
	m.mu.Lock()
	defer m.mu.Unlock()
	d.Kernels = nil
	for _, r := range m.results[d.Name] {
		d.Kernels = append(d.Kernels, &pb.KernelTrial{
			Role: string(r.Role), Name: r.Name, Dtype: r.DType, Library: r.Library, Reason: r.Reason, Slower: r.Slower,
			Pending: r.Pending, Speedup: r.Speedup, Rate: r.Rate, RowAlignment: uint32(r.RowAlignment),
		})
	}
}
