// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/distorch/distorch/test/chaos/internal/ramdisk"
	"github.com/distorch/distorch/test/support/cluster"
	"github.com/distorch/distorch/test/support/comfyworker"
)

const (
	workerCount = 3
	stepTime    = 30 * time.Millisecond // of the fastest worker
)

// errSkipped is wrapped by the error for a fault that this user is not permitted to inject.
var errSkipped = errors.New("SKIPPED")

// farm is a coordinator with its workers.
type farm struct {
	binary  string
	dir     string
	dataDir string        // of the coordinator
	disk    *ramdisk.Disk // holds dataDir; may be nil
	api     api
	cluster *cluster.Cluster
	workers [workerCount]*comfyworker.Worker
	runs    atomic.Int64 // samplings that workers began

	copyFault atomic.Pointer[copyFault]
}

func startFarm(ctx context.Context, binary string, needsRAMDisk bool) (_ *farm, err error) {
	f := &farm{binary: binary}
	defer func() {
		if err != nil {
			f.stop()
		}
	}()
	if f.dir, err = os.MkdirTemp("", "distorch-chaos-"); err != nil {
		return nil, err
	}
	f.dataDir = filepath.Join(f.dir, "data")
	if needsRAMDisk {
		if f.disk, err = ramdisk.New(); errors.Is(err, syscall.EPERM) {
			return nil, fmt.Errorf("%w: %w", errSkipped, err)
		} else if err != nil {
			return nil, err
		}
		f.dataDir = filepath.Join(f.disk.Path(), "data")
	}
	state := func(string) (string, error) { return f.dataDir, nil }
	if f.api.address, err = cluster.FreeAddress(ctx); err != nil {
		return nil, err
	}
	env := []string{"DISTORCH_COMFY_LISTEN=" + f.api.address, "DISTORCH_HEALTH_LISTEN=127.0.0.1:0", "DISTORCH_LOG_LEVEL=info"}
	if f.cluster, err = cluster.Start(ctx, cluster.Config{Binary: binary, Dir: f.dir, Env: env, State: state}); err != nil {
		return nil, err
	}
	for i := range f.workers {
		cfg := f.workerConfig(i)
		if cfg.Listen, err = cluster.FreeAddress(ctx); err != nil {
			return nil, err
		}
		if f.workers[i], err = startWhenPortIsFree(ctx, func() (*comfyworker.Worker, error) { return comfyworker.Start(cfg) }); err != nil {
			return nil, err
		}
		if _, err := f.cluster.Command(ctx, "comfy", "add", f.workers[i].URL(), "--name", fmt.Sprint("worker-", i+1)); err != nil {
			return nil, err
		}
	}
	return f, nil
}

// workerConfig describes a worker whose steps take longer the higher its index is.
func (f *farm) workerConfig(index int) comfyworker.Config {
	return comfyworker.Config{
		Files: map[string][]string{
			"UNETLoader.unet_name": {"flux.safetensors"}, "CLIPLoader.clip_name": {"clip.safetensors"}, "VAELoader.vae_name": {"vae.safetensors"},
		},
		Render: render, Intercept: f.interceptCopies,
		Node: func(ctx context.Context, _ comfyworker.Node, step int) error {
			if step == 1 {
				f.runs.Add(1)
			}
			if step > 0 {
				sleep(ctx, stepTime+time.Duration(index)*stepTime/2)
			}
			return ctx.Err()
		},
	}
}

func (f *farm) coordinator() *cluster.Process { return f.cluster.Process(cluster.Coordinator) }

func (f *farm) logTail() string { return strings.Join(f.coordinator().Tail(30), "\n") }

// stop ends everything. Errors are ignored, because a failed seed may have left the coordinator dead.
func (f *farm) stop() {
	if f.cluster != nil {
		_ = f.cluster.Stop()
	}
	for _, w := range f.workers {
		if w != nil {
			w.Kill()
		}
	}
	if f.disk != nil {
		_ = f.disk.Close()
	}
	_ = os.RemoveAll(f.dir)
}

// fault is an outage and the recovery from it.
type fault struct {
	name   string
	inject func(ctx context.Context, f *farm, random *rand.Rand) error
}

// faults returns the faults, which the seeds use in turn.
func faults() []fault {
	return []fault{
		{"the coordinator is killed", killCoordinator},
		{"the coordinator is stopped", func(ctx context.Context, f *farm, _ *rand.Rand) error {
			return errors.Join(f.coordinator().Stop(), f.cluster.Restart(ctx, cluster.Coordinator))
		}},
		{"the coordinator is killed again while it recovers", func(ctx context.Context, f *farm, random *rand.Rand) error {
			err := killCoordinator(ctx, f, random)
			sleepUpTo(ctx, random, 200*time.Millisecond)
			return errors.Join(err, killCoordinator(ctx, f, random))
		}},
		{"the coordinator is frozen", func(ctx context.Context, f *farm, random *rand.Rand) error {
			err := f.coordinator().Freeze()
			sleepUpTo(ctx, random, 8*time.Second) // sometimes longer than its lease
			return errors.Join(err, f.coordinator().Thaw())
		}},
		{"a worker is killed", killWorker},
		{"the coordinator is killed, and a worker while it is down", func(ctx context.Context, f *farm, random *rand.Rand) error {
			return errors.Join(f.coordinator().Kill(), killWorker(ctx, f, random), f.cluster.Restart(ctx, cluster.Coordinator))
		}},
		{"the workers' sockets break, and the coordinator is killed", func(ctx context.Context, f *farm, random *rand.Rand) error {
			for _, w := range f.workers {
				w.BreakSockets()
			}
			sleepUpTo(ctx, random, 300*time.Millisecond)
			return killCoordinator(ctx, f, random)
		}},
	}
}

func killCoordinator(ctx context.Context, f *farm, random *rand.Rand) error {
	err := f.coordinator().Kill()
	sleepUpTo(ctx, random, 300*time.Millisecond)
	return errors.Join(err, f.cluster.Restart(ctx, cluster.Coordinator))
}

func killWorker(ctx context.Context, f *farm, random *rand.Rand) error {
	i := random.IntN(workerCount)
	f.workers[i].Kill()
	sleepUpTo(ctx, random, 300*time.Millisecond)
	return f.restartWorker(ctx, i)
}

// restartWorker starts a killed worker again, without its files.
func (f *farm) restartWorker(ctx context.Context, i int) error {
	w, err := startWhenPortIsFree(ctx, func() (*comfyworker.Worker, error) {
		return comfyworker.Restart(f.workerConfig(i), f.workers[i].Address())
	})
	if err == nil {
		f.workers[i] = w
	}
	return err
}

// startWhenPortIsFree repeats start while its port is in use, for up to 5 s. A child process of another farm
// holds copies of this process's listeners between its fork and its exec, even of one that is closed meanwhile.
func startWhenPortIsFree(ctx context.Context, start func() (*comfyworker.Worker, error)) (*comfyworker.Worker, error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	for {
		w, err := start()
		if !errors.Is(err, syscall.EADDRINUSE) || ctx.Err() != nil {
			return w, err
		}
		sleep(ctx, retryInterval)
	}
}

func sleepUpTo(ctx context.Context, random *rand.Rand, longest time.Duration) {
	sleep(ctx, time.Duration(random.Int64N(int64(longest))))
}

func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}
