// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	// idleCores is the CPU load below which a household counts as idle.
	idleCores = 0.25
)

// routeResult has the measurements of some single prompts.
type routeResult struct {
	seconds []float64 // of each prompt
	route   comfyui.Route
	unchangedCounters
}

// routeSections returns a section for each household.
func routeSections() (all []harness.Section) {
	for _, setup := range routeHouseholds() {
		title := setup.title + ": single prompts on the route that distorch chooses"
		all = append(all, harness.Section{Name: "route-" + setup.name, Title: title, Run: setup.measure})
	}
	return all
}

// measure runs the scenes that -parts selects.
func (setup routeHousehold) measure(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	if o.PCs < 0 || o.PCs > 1 {
		return fmt.Errorf("-pcs %d: give 1 for ComfyUI alone, or leave it out to compare it with distorch", o.PCs)
	}
	isLeftOut := func(s routeScene) bool { return !o.Parts.MatchString(s.name) }
	if setup.scenes = slices.DeleteFunc(slices.Clone(setup.scenes), isLeftOut); len(setup.scenes) == 0 {
		return fmt.Errorf("-parts %s matches no scene of route-%s", o.Parts, setup.name)
	}
	begin := time.Now()
	files, err := provideSparseFiles(ctx, o, slices.Concat(setup.listFiles()))
	if err != nil {
		return err
	}
	alone := map[string][]float64{}
	for _, s := range setup.scenes {
		if s.prompts == 0 {
			continue
		}
		if alone[s.name], err = s.readAloneSeconds(ctx, o, setup.pcs[0][0], files); err != nil {
			return err
		}
		r.Note("after %.0f s: %s takes %.3f s in ComfyUI alone", time.Since(begin).Seconds(), s.title, alone[s.name])
		if !s.hasCFGSplit {
			continue
		}
		split, err := s.withCFGSplit().readAloneSeconds(ctx, o, setup.pcs[0][0], files)
		if err != nil {
			return err
		}
		routeReport{r, s, setup.title + ", " + s.title}.reportCFGSplit(alone[s.name], split)
	}
	if o.PCs == 1 {
		return nil
	}
	h, err := startHome(ctx, o, "route-"+setup.name, files)
	defer func() { err = errors.Join(err, h.close()) }()
	if err != nil {
		return err
	}
	if err := h.startHousehold(ctx, setup); err != nil {
		return err
	}
	r.Note("distorch has started after %.0f s", time.Since(begin).Seconds())
	for _, s := range setup.scenes {
		if err := h.runRouteScene(ctx, routeReport{r, s, setup.title + ", " + s.title}, alone[s.name]); err != nil {
			return fmt.Errorf("%s: %w", s.title, err)
		}
	}
	r.Note("this section took %.1f minutes", time.Since(begin).Minutes())
	return nil
}

// startHousehold starts the PCs and ComfyUI, and waits as long as a user would need to open the page.
func (h *eveningHome) startHousehold(ctx context.Context, setup routeHousehold) error {
	common, remote := setup.listFiles()
	h.hasGuests = true
	h.memory = setup.memory
	if len(remote) > 0 {
		base := filepath.Join(h.dir, "remote")
		h.remoteFiles = filepath.Join(base, "models")
		if err := errors.Join(createBaseDirectory(base), linkModelFiles(base, h.files, remote)); err != nil {
			return err
		}
	}
	if err := h.startWithFiles(ctx, setup.pcs, common); err != nil {
		return err
	}
	if setup.choice != "" {
		if err := h.Comfy.Call(ctx, "/settings/"+routeSetting, setup.choice, nil); err != nil {
			return err
		}
	}
	h.awaitIdle(ctx)
	return nil
}

// runRouteScene runs and reports one scene. alone has the seconds of its prompts in ComfyUI alone.
func (h *eveningHome) runRouteScene(ctx context.Context, r routeReport, alone []float64) error {
	s := r.scene
	first, err := h.runSingles(ctx, s.workload.buildQueue(firstPrompt, 1))
	if err != nil {
		return fmt.Errorf("the first Run: %w", err)
	}
	if s.prompts == 0 {
		return r.reportFirstRun(first)
	}
	r.Note("the first Run took %.1f s; %s", first.seconds[0], first.describe())
	h.awaitIdle(ctx)
	warm, err := h.runSingles(ctx, s.workload.buildQueue(firstPrompt+1, s.prompts))
	if err != nil {
		return err
	}
	r.reportGain(alone, first, warm)
	if !s.restarts {
		return nil
	}
	if err := h.restartComfyUI(ctx); err != nil {
		return err
	}
	h.awaitIdle(ctx)
	restarted, err := h.runSingles(ctx, s.workload.buildQueue(firstPrompt+1+s.prompts, 1))
	if err != nil {
		return fmt.Errorf("the first Run after a restart: %w", err)
	}
	r.reportRestart(restarted)
	return nil
}

// runSingles presses Run for each prompt, and then reads the route from the tab.
func (h *eveningHome) runSingles(ctx context.Context, prompts []comfyui.Graph) (result routeResult, err error) {
	before := h.readCounters()
	for _, prompt := range prompts {
		timeline, err := pressRun(ctx, h.Comfy, prompt)
		if err != nil {
			return result, err
		}
		result.seconds = append(result.seconds, timeline.Seconds())
	}
	backoff.Sleep(ctx, monitorInterval) // The pack learns of a prompt's end after the page.
	result.unchangedCounters = h.readCounters().since(before)
	status, err := h.Comfy.ReadLookahead(ctx)
	result.route = status.Route.Next
	return result, err
}

// awaitIdle waits until the GPUs and the CPU have been idle for idleTime, or for warmUpTimeout.
func (h *eveningHome) awaitIdle(ctx context.Context) {
	for deadline := time.Now().Add(warmUpTimeout); ctx.Err() == nil && time.Now().Before(deadline); {
		if h.staysIdle(ctx, idleTime) {
			return
		}
	}
}

// staysIdle sleeps for a period, and reports whether the agents' GPUs and the CPU were idle in it.
func (h *eveningHome) staysIdle(ctx context.Context, period time.Duration) bool {
	readCPUSeconds := func() (total float64) {
		for _, process := range append(h.Cluster.Processes(), h.Comfy.Process) {
			own, descendants := splitCPUSeconds(process)
			total += own + descendants
		}
		return total
	}
	gpuSeconds := h.readAgentSeconds()
	cpuSeconds := readCPUSeconds()
	backoff.Sleep(ctx, period)
	return h.readAgentSeconds() == gpuSeconds && readCPUSeconds()-cpuSeconds < idleCores*period.Seconds()
}
