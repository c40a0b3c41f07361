// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/test/support/cluster"
)

const (
	// alonePrompts is the length of the queue of ComfyUI alone. Each prompt of a workload has the same cost.
	alonePrompts = 2
	firstPort    = 8188
)

// baselines are the measurements of a scene without the node pack.
type baselines struct {
	aloneResult
	dispatched dispatcherResult
}

// aloneResult has the measurements of one prompt in ComfyUI alone.
type aloneResult struct {
	promptSeconds float64 // of the fastest prompt
	savingSeconds float64 // the mean
}

// dispatcherResult has the measurements of the dispatcher's queue.
type dispatcherResult struct {
	comfyui.Dispatched
	otherCores float64 // the CPU load of programs outside the benchmark
}

// aloneKey has the properties of a scene on which ComfyUI alone depends.
type aloneKey struct {
	workload workload
	gpu      simulatedGPU
}

// dispatcherKey has the properties of a scene on which the dispatcher depends.
type dispatcherKey struct {
	workload workload
	gpus     string
	prompts  int
}

func (s dispatchScene) aloneKey() aloneKey { return aloneKey{s.workload, s.pcs[0][0]} }

func (s dispatchScene) dispatcherKey() dispatcherKey {
	return dispatcherKey{s.workload, fmt.Sprint(s.listGPUs()), s.prompts}
}

// baselineCache keeps the baselines of one run, so that later scenes do not repeat them.
type baselineCache struct {
	alone      map[aloneKey]aloneResult
	dispatched map[dispatcherKey]dispatcherResult
}

func newBaselineCache() *baselineCache {
	return &baselineCache{alone: map[aloneKey]aloneResult{}, dispatched: map[dispatcherKey]dispatcherResult{}}
}

// find returns a scene's baselines, and whether both have been measured.
func (c *baselineCache) find(s dispatchScene) (baselines, bool) {
	alone, hasAlone := c.alone[s.aloneKey()]
	dispatched, hasDispatcher := c.dispatched[s.dispatcherKey()]
	return baselines{alone, dispatched}, hasAlone && hasDispatcher
}

// measure starts one plain ComfyUI per GPU, and adds the scene's missing baselines. files has the model files.
func (c *baselineCache) measure(ctx context.Context, o *harness.Options, s dispatchScene, files string) error {
	setup := plainSetup{gpus: s.listGPUs(), files: s.workload.listFiles()}
	return withPlainComfyUIs(ctx, o, setup, files, func(servers []*comfyui.Server) error {
		return c.measureOn(ctx, servers, s)
	})
}

func (c *baselineCache) measureOn(ctx context.Context, servers []*comfyui.Server, s dispatchScene) error {
	if _, err := comfyui.Dispatch(ctx, servers, slices.Repeat(s.workload.buildQueue(0, 1), len(servers))); err != nil {
		return fmt.Errorf("warm up the dispatcher: %w", err)
	}
	backoff.Sleep(ctx, time.Second) // ComfyUI collects garbage after a prompt.
	var processes []*cluster.Process
	for _, server := range servers {
		processes = append(processes, server.Process)
	}
	otherSeconds := readOtherCPUSeconds(processes)
	dispatched, err := comfyui.Dispatch(ctx, servers, s.workload.buildQueue(1, s.prompts))
	if err != nil {
		return fmt.Errorf("the dispatcher's queue: %w", err)
	}
	otherCores := max(0, readOtherCPUSeconds(processes)-otherSeconds) / dispatched.Seconds()
	c.dispatched[s.dispatcherKey()] = dispatcherResult{dispatched, otherCores}
	if _, ok := c.alone[s.aloneKey()]; ok {
		return nil
	}
	var queue comfyui.Timeline
	if err := servers[0].Follow(ctx, &queue, s.workload.buildQueue(1+s.prompts, alonePrompts)); err != nil {
		return fmt.Errorf("the queue of ComfyUI alone: %w", err)
	}
	c.alone[s.aloneKey()] = aloneResult{slices.Min(listWaits(queue)), queue.Saving.Seconds() / alonePrompts}
	return nil
}

// plainSetup describes ComfyUIs without the node pack.
type plainSetup struct {
	gpus        simulatedPC // Each has a ComfyUI. If the stand-in splits guidance, only the first one has.
	gpuSettings []string    // further settings of the simulated PC
	files       []modelFile
	standIn     standInSettings
}

// withPlainComfyUIs calls use with the setup's ComfyUIs. files is the folder of the model files. Several calls may run
// at once.
func withPlainComfyUIs(
	ctx context.Context, o *harness.Options, setup plainSetup, files string, use func([]*comfyui.Server) error,
) (err error) {
	network, err := netns.New(netns.Options{Hosts: 1})
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp(o.Dir, "plain-")
	defer func() { err = errors.Join(err, network.Close(), os.RemoveAll(dir)) }()
	if err != nil {
		return err
	}
	if dir, err = filepath.Abs(dir); err != nil {
		return err
	}
	servers, err := startPlainComfyUIs(ctx, o, network.Hosts()[0], setup, dir, files)
	defer func() {
		for _, server := range servers {
			err = errors.Join(err, server.Stop())
		}
	}()
	if err != nil {
		return err
	}
	return use(servers)
}

// startPlainComfyUIs starts a ComfyUI without the node pack for each GPU. All are on one host, so the dispatcher pays
// for no network. The caller stops the returned servers, also after an error.
func startPlainComfyUIs(
	ctx context.Context, o *harness.Options, host *netns.Host, setup plainSetup, dir, files string,
) ([]*comfyui.Server, error) {
	gpuFolder := filepath.Join(dir, "gpus")
	if _, err := setup.gpus.create(ctx, o, gpuFolder, 0, setup.gpuSettings...); err != nil {
		return nil, err
	}
	servers := make([]*comfyui.Server, len(setup.gpus))
	if setup.standIn.SplitsGuidance {
		servers = servers[:1]
	}
	var group errgroup.Group
	for i := range servers {
		group.Go(func() (err error) {
			base := filepath.Join(dir, fmt.Sprint("ComfyUI-", i))
			err = errors.Join(
				createBaseDirectory(base),
				linkModelFiles(base, files, setup.files),
				installStandIn(o, base, gpuFolder, i, setup.standIn),
			)
			if err == nil {
				servers[i], err = comfyui.Launch(ctx, o, host, strconv.Itoa(firstPort+i), base, "")
			}
			return err
		})
	}
	err := group.Wait()
	return slices.DeleteFunc(servers, func(server *comfyui.Server) bool { return server == nil }), err
}
