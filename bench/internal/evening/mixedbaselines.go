// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
)

// plainPause replaces each pause of a ComfyUI without the node pack, which only collects garbage in it.
const plainPause = 2 * time.Second

// playedBaseline is the script in one plain ComfyUI per GPU.
type playedBaseline struct {
	Waits      []float64 // of each Run, in seconds
	MeasuredAt time.Time
}

// scriptBaselines measures a script without the node pack, and keeps the results in the cache.
type scriptBaselines struct {
	options *harness.Options
	runs    []scriptRun
	files   string // the folder of the model files
	cache   string
	// loading is held while ComfyUI starts or a Run loads a checkpoint. Only these take seconds of CPU time, so that
	// several baselines can run side by side.
	loading sync.Mutex
}

// newScriptBaselines provides the script's model files and traces.
func newScriptBaselines(ctx context.Context, o *harness.Options, runs []scriptRun) (b *scriptBaselines, err error) {
	b = &scriptBaselines{options: o, runs: runs}
	files := slices.Concat(listScriptFiles(runs), listPromptFiles(listTracingPrompts(runs)))
	if b.files, err = provideSparseFiles(ctx, o, files); err != nil {
		return nil, err
	}
	if b.cache, err = locateCache(o); err != nil {
		return nil, err
	}
	return b, b.traceCalls(ctx)
}

// locate returns the cache's file for a result that depends on these values.
func (b *scriptBaselines) locate(values ...any) string {
	return filepath.Join(b.cache, "scripts", fmt.Sprintf("%.8x.json", sha256.Sum256(fmt.Appendln(nil, values...))))
}

func (b *scriptBaselines) locateBaseline(gpus simulatedPC) string {
	values := []any{b.runs, gpus, mixedStandIn, eveningFLOPRate, eveningMemoryRate, eveningBusRate, b.options.Packs}
	for _, run := range b.runs {
		values = append(values, buildGraphs(run.prompts))
	}
	for _, gpu := range gpus {
		values = append(values, gpu.speedPercent())
	}
	return b.locate(values...)
}

func writeJSON(file string, value any) error {
	text, err := json.Marshal(value)
	return errors.Join(err, os.MkdirAll(filepath.Dir(file), 0o700), os.WriteFile(file, text, 0o600))
}

// traceCalls fills the cache of traces, unless an earlier run has. Tracing would delay a Run by seconds, and a child
// cannot store its traces.
func (b *scriptBaselines) traceCalls(ctx context.Context) error {
	traced := listTracingPrompts(b.runs)
	prompts := buildGraphs(traced)
	marker := b.locate(prompts)
	if _, err := os.Stat(marker); err == nil {
		return nil
	}
	setup := plainSetup{gpus: simulatedPC{rtx4090}, files: listPromptFiles(traced), standIn: standInSettings{RAM: householdRAM}}
	err := withPlainComfyUIs(ctx, b.options, setup, b.files, func(servers []*comfyui.Server) error {
		return servers[0].Follow(ctx, &comfyui.Timeline{}, prompts)
	})
	if err != nil {
		return fmt.Errorf("trace the script's model calls: %w", err)
	}
	return writeJSON(marker, prompts)
}

// find returns a baseline from the cache, and whether it is there.
func (b *scriptBaselines) find(gpus simulatedPC) (played playedBaseline, isFound bool) {
	text, err := os.ReadFile(b.locateBaseline(gpus))
	isFound = err == nil && json.Unmarshal(text, &played) == nil && len(played.Waits) == len(b.runs)
	return played, isFound
}

// provide returns a baseline for each list of GPUs. It measures those that the cache lacks.
func (b *scriptBaselines) provide(ctx context.Context, setups ...simulatedPC) (all []playedBaseline, err error) {
	missing := slices.DeleteFunc(slices.Clone(setups), func(gpus simulatedPC) bool {
		_, isFound := b.find(gpus)
		return isFound
	})
	if err := b.measure(ctx, missing); err != nil {
		return nil, err
	}
	for _, gpus := range setups {
		played, isFound := b.find(gpus)
		if !isFound {
			return nil, fmt.Errorf("cannot read the baseline of %v from %s", gpus, b.locateBaseline(gpus))
		}
		all = append(all, played)
	}
	return all, nil
}

// measure plays the script on each list of GPUs, side by side, and stores the results.
func (b *scriptBaselines) measure(ctx context.Context, setups []simulatedPC) error {
	group, ctx := errgroup.WithContext(ctx)
	for _, gpus := range setups {
		b.loading.Lock()
		endLoading := sync.OnceFunc(b.loading.Unlock)
		group.Go(func() error {
			defer endLoading()
			setup := plainSetup{gpus: gpus, files: listScriptFiles(b.runs), standIn: mixedStandIn}
			return withPlainComfyUIs(ctx, b.options, setup, b.files, func(servers []*comfyui.Server) error {
				endLoading()
				waits, err := b.play(ctx, servers)
				if err != nil {
					return fmt.Errorf("the baseline of %v: %w", gpus, err)
				}
				return writeJSON(b.locateBaseline(gpus), playedBaseline{waits, time.Now()})
			})
		})
	}
	return group.Wait()
}

// play returns the wait for each Run, in seconds.
func (b *scriptBaselines) play(ctx context.Context, servers []*comfyui.Server) (waits []float64, err error) {
	for i, run := range b.runs {
		backoff.Sleep(ctx, plainPause)
		loads := i == 0 || run.changesCheckpoint || run.model != b.runs[i-1].model
		if loads {
			b.loading.Lock()
		}
		seconds, err := playPlainRun(ctx, servers, run)
		if loads {
			b.loading.Unlock()
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", run.title, err)
		}
		waits = append(waits, seconds)
	}
	return waits, nil
}

// playPlainRun returns the wait for a Run. A single ComfyUI gets all prompts at once, and several get them from a
// dispatcher.
func playPlainRun(ctx context.Context, servers []*comfyui.Server, run scriptRun) (float64, error) {
	var cancelling time.Duration
	if run.cancelsFirst {
		var err error
		if cancelling, err = servers[0].InterruptAfter(ctx, run.cancelled.build(), cancelDelay); err != nil {
			return 0, err
		}
		backoff.Sleep(ctx, plainPause)
	}
	if len(servers) > 1 {
		dispatched, err := comfyui.Dispatch(ctx, servers, buildGraphs(run.prompts))
		return cancelling.Seconds() + dispatched.Seconds(), err
	}
	seconds, err := timeQueue(ctx, servers[0], buildGraphs(run.prompts))
	return cancelling.Seconds() + seconds, err
}

// timeQueue queues prompts at once, and returns the seconds until the last result is saved.
func timeQueue(ctx context.Context, server *comfyui.Server, prompts []comfyui.Graph) (float64, error) {
	var timeline comfyui.Timeline
	if err := server.Follow(ctx, &timeline, prompts); err != nil {
		return 0, err
	}
	if timeline.Saved != len(prompts) {
		return 0, fmt.Errorf("%d prompts saved %d results", len(prompts), timeline.Saved)
	}
	return timeline.Seconds(), nil
}
