// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package fleet is the autoscaler for ComfyUI workers. It runs as many as the prompt queue needs,
// down to none, and reports their addresses to the pool.
//
// The commands import it, with an adapter for the system that runs the workers. Of the
// coordinator's packages it may import only coordinator/comfy/pool.
//
// One goroutine polls and decides. The decision is a pure function (plan.go). Followers receive the
// workers of the last poll.
package fleet

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/comfy/pool"
)

// Pod is one worker that runs, or is about to.
type Pod struct {
	Name    string
	Address string // IP
	Port    int
	Ready   bool // ComfyUI answers
	Ending  bool // it ends when its prompt is done
}

// Runner runs the workers.
type Runner interface {
	Pods(ctx context.Context) ([]Pod, error)
	// Scale is how many workers there are to be.
	Scale(ctx context.Context) (int, error)
	SetScale(ctx context.Context, workers int) error
}

// Config of a Fleet. Zero values stand for the defaults, but for Min.
type Config struct {
	Runner Runner
	Limits
	// Demand is asked at each look.
	Demand func() Demand
	Every  time.Duration // between two looks, 2 s or a quarter of Idle
	Log    *slog.Logger
}

// Fleet is the workers of one coordinator.
type Fleet struct {
	cfg  Config
	log  *slog.Logger
	plan plan

	mu      sync.Mutex
	known   map[string]bool // pods that have answered once, by name and address
	workers []pool.Registration
	changed chan struct{} // closed when workers is another list
	problem string        // of the last look
}

// New makes a fleet.
func New(cfg Config) (*Fleet, error) {
	if cfg.Runner == nil || cfg.Demand == nil {
		return nil, errors.New("comfy fleet: a runner and a demand are both needed")
	}
	cfg.Limits = cfg.Limits.withDefaults()
	cfg.Every = cmp.Or(cfg.Every, min(2*time.Second, cfg.Idle/4))
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	return &Fleet{cfg: cfg, log: cfg.Log, plan: plan{limits: cfg.Limits}, changed: make(chan struct{})}, nil
}

// Run looks and decides until ctx ends.
func (f *Fleet) Run(ctx context.Context) error {
	t := time.NewTicker(f.cfg.Every)
	defer t.Stop()
	for {
		f.report(ctx, errors.Join(f.look(ctx), f.adjust(ctx)))
		select {
		case <-t.C:
		case <-ctx.Done():
			return nil
		}
	}
}

// report logs a problem once, and its end.
func (f *Fleet) report(ctx context.Context, err error) {
	if ctx.Err() != nil {
		return
	}
	text := ""
	if err != nil {
		text = err.Error()
	}
	switch {
	case text == f.problem:
	case text == "":
		f.log.Info("comfyui workers can be scaled again")
	default:
		f.log.Warn("cannot scale comfyui workers", "error", text)
	}
	f.problem = text
}

// look finds the workers. One that was ready once stays in the list as long as it is
// there: a ComfyUI that loads a model answers no probe.
func (f *Fleet) look(ctx context.Context) error {
	pods, err := f.cfg.Runner.Pods(ctx)
	if err != nil {
		return fmt.Errorf("find comfyui workers: %w", err)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	known := map[string]bool{}
	var workers []pool.Registration
	for _, p := range pods {
		at := net.JoinHostPort(p.Address, strconv.Itoa(p.Port))
		if id := p.Name + " " + at; f.known[id] || p.Ready && !p.Ending {
			known[id] = true
			workers = append(workers, pool.Registration{Name: p.Name, URL: "http://" + at, Scaled: true, Closing: p.Ending})
		}
	}
	slices.SortFunc(workers, func(a, b pool.Registration) int { return cmp.Compare(a.Name, b.Name) })
	f.known = known
	if !slices.Equal(workers, f.workers) {
		f.workers = workers
		close(f.changed)
		f.changed = make(chan struct{})
	}
	return nil
}

// adjust sets the scale that the queue needs.
func (f *Fleet) adjust(ctx context.Context) error {
	is, err := f.cfg.Runner.Scale(ctx)
	if err != nil {
		return fmt.Errorf("read the desired number of comfyui workers: %w", err)
	}
	d := f.cfg.Demand()
	want := f.plan.step(time.Now(), d, is)
	if want == is {
		return nil
	}
	if err := f.cfg.Runner.SetScale(ctx, want); err != nil {
		return fmt.Errorf("scale to %d comfyui workers from %d: %w", want, is, err)
	}
	f.log.Info("comfyui workers scaled", "from", is, "to", want, "prompts", d.Prompts)
	return nil
}

// Follow calls fn with all workers, first as they are and then after every change, as
// pool.Config.Workers.
func (f *Fleet) Follow(ctx context.Context, fn func([]pool.Registration)) error {
	for {
		f.mu.Lock()
		workers, changed := f.workers, f.changed
		f.mu.Unlock()
		fn(slices.Clone(workers))
		select {
		case <-changed:
		case <-ctx.Done():
			return nil
		}
	}
}
