// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/test/support/cluster"
)

const (
	// warmUpTimeout limits the wait for the other GPUs. After it the queue still runs, and misses its targets.
	warmUpTimeout = 2 * time.Minute
	// idleTime without work on the other GPUs ends the warm-up.
	idleTime = 3 * time.Second
)

var servedLine = regexp.MustCompile(`this prompt was sampled ahead on ([\w/:-]*\w)`)

// queueResult has the measurements of a queue with distorch.
type queueResult struct {
	comfyui.Timeline
	served       map[string]int // prompts, by the name of the GPU
	localSeconds float64        // GPU time of ComfyUI's own models
	agentSeconds float64        // GPU time of all agents
	traces       int
	otherCores   float64 // the CPU load of programs outside the benchmark
}

// queueSections returns a section for each scene, so that each can be recorded alone. They share their baselines.
func queueSections() (all []harness.Section) {
	cache := newBaselineCache()
	for _, s := range dispatchScenes() {
		all = append(all, harness.Section{
			Name:  "queue-" + s.name,
			Title: s.title + ": ComfyUI alone, one ComfyUI per GPU, and distorch",
			Run: func(ctx context.Context, o *harness.Options, r *harness.Report) error {
				return s.measure(ctx, o, r, cache)
			},
		})
	}
	return all
}

func (s dispatchScene) measure(ctx context.Context, o *harness.Options, r *harness.Report, cache *baselineCache) error {
	begin := time.Now()
	files, err := provideSparseFiles(ctx, o, s.workload.listFiles())
	if err != nil {
		return err
	}
	if _, isMeasured := cache.find(s); !isMeasured {
		if err := cache.measure(ctx, o, s, files); err != nil {
			return err
		}
	}
	reference, _ := cache.find(s)
	r.Note("after %.0f s: a prompt alone takes %.2f s, and the dispatcher's queue %.1f s",
		time.Since(begin).Seconds(), reference.promptSeconds, reference.dispatched.Seconds())
	if err := s.runWithDistorch(ctx, o, r, files, reference); err != nil {
		return err
	}
	r.Note("this scene took %.1f minutes", time.Since(begin).Minutes())
	return nil
}

// runWithDistorch starts the household, runs the warm-up prompt, and then times and reports each queue.
func (s dispatchScene) runWithDistorch(
	ctx context.Context, o *harness.Options, r *harness.Report, files string, reference baselines,
) (err error) {
	begin := time.Now()
	h, err := startHome(ctx, o, "queue-"+s.name, files)
	defer func() { err = errors.Join(err, h.close()) }()
	if err != nil {
		return err
	}
	h.hasGuests = true
	h.setRAM(householdRAM)
	if err := h.startWithFiles(ctx, s.pcs, s.workload.listFiles()); err != nil {
		return err
	}
	r.Note("distorch has started in %.0f s", time.Since(begin).Seconds())
	if err := h.Comfy.Follow(ctx, &comfyui.Timeline{}, s.workload.buildQueue(0, 1)); err != nil {
		return fmt.Errorf("the warm-up prompt: %w", err)
	}
	status, err := h.awaitWarmGPUs(ctx, len(s.listGPUs())-1)
	if err != nil {
		return err
	}
	r.Note("warm after %.0f s: %v; the sidebar's note: %q", time.Since(begin).Seconds(), status.WarmPCs, status.Note)
	first := 1
	for _, length := range s.listLengths() {
		result, err := h.runQueue(ctx, s.workload.buildQueue(first, length))
		if err != nil {
			return err
		}
		r.Note("the prompts ended after %.2f s", listWaits(result.Timeline))
		s.report(r, reference, result)
		first += length
		backoff.Sleep(ctx, time.Second) // ComfyUI collects garbage after a prompt.
	}
	s.reportChildren(r, h.readLog())
	return nil
}

// startWithFiles starts PCs that all have the model files, and a ComfyUI that uses its other GPUs. A run hashes each
// file once and in advance, because hashing would take CPU time from the queue.
func (h *eveningHome) startWithFiles(ctx context.Context, pcs []simulatedPC, files []modelFile) error {
	hashes := filepath.Join(h.options.Dir, "hashes")
	if err := errors.Join(h.addCustomNodes(), h.linkFiles(files...), os.MkdirAll(hashes, 0o700)); err != nil {
		return err
	}
	for i, pc := range pcs {
		own := filepath.Join(h.dir, pcName(i), "content")
		if err := copyFolder(own, hashes); err != nil {
			return err
		}
		if err := h.addPCWith(ctx, pc, true); err != nil {
			return err
		}
		if i > 0 {
			continue
		}
		for _, file := range files {
			if _, err := h.Cluster.Command(ctx, "models", "verify", file.name()); err != nil {
				return err
			}
		}
		if err := errors.Join(os.RemoveAll(hashes), copyFolder(hashes, own)); err != nil {
			return err
		}
	}
	if err := h.connectComfyUI(ctx); err != nil {
		return err
	}
	return h.storeNewSetup(ctx)
}

// awaitWarmGPUs waits until count other GPUs have completed a job and are idle, or for warmUpTimeout.
func (h *eveningHome) awaitWarmGPUs(ctx context.Context, count int) (comfyui.LookaheadStatus, error) {
	deadline := time.Now().Add(warmUpTimeout)
	for {
		before := h.readAgentSeconds()
		backoff.Sleep(ctx, idleTime)
		status, err := h.Comfy.ReadLookahead(ctx)
		isWarm := len(status.WarmPCs) >= count && h.readAgentSeconds() == before
		if err != nil || isWarm || time.Now().After(deadline) {
			return status, err
		}
	}
}

// readAgentSeconds returns the GPU time of all agents.
func (h *eveningHome) readAgentSeconds() (total float64) {
	for _, name := range h.Agents {
		seconds, _ := h.readGPUSeconds(name)
		total += seconds
	}
	return total
}

// runQueue announces and queues all prompts at once, as the page does, and waits for them.
func (h *eveningHome) runQueue(ctx context.Context, prompts []comfyui.Graph) (queueResult, error) {
	base := h.inComfyUI("")
	logLength := len(h.readLog())
	standInLogLength := len(readStandInLog(base))
	agentSeconds := h.readAgentSeconds()
	processes := append(h.Cluster.Processes(), h.Comfy.Process)
	otherSeconds := readOtherCPUSeconds(processes)
	var result queueResult
	if err := h.Comfy.Call(ctx, "/api/distorch/queueing", map[string]int{"count": len(prompts)}, nil); err != nil {
		return result, err
	}
	if err := h.Comfy.Follow(ctx, &result.Timeline, prompts); err != nil {
		return result, err
	}
	if result.Saved != len(prompts) {
		return result, fmt.Errorf("%d prompts saved %d results", len(prompts), result.Saved)
	}
	local := parseCounters("", readStandInLog(base)[standInLogLength:])
	result.served = countServed(h.readLog()[logLength:])
	result.localSeconds = local.localSeconds
	result.traces = local.traces
	result.agentSeconds = h.readAgentSeconds() - agentSeconds
	result.otherCores = max(0, readOtherCPUSeconds(processes)-otherSeconds) / result.Seconds()
	return result, nil
}

// readOtherCPUSeconds returns the CPU time of all programs except these processes and their descendants.
func readOtherCPUSeconds(processes []*cluster.Process) float64 {
	seconds := readMachineCPUSeconds()
	for _, process := range processes {
		own, descendants := splitCPUSeconds(process)
		seconds -= own + descendants
	}
	return seconds
}

// countServed returns the number of prompts that each other GPU has computed, according to ComfyUI's log.
func countServed(log string) map[string]int {
	served := map[string]int{}
	for _, match := range servedLine.FindAllStringSubmatch(log, -1) {
		served[match[1]]++
	}
	return served
}
