// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	// clockNodes lets the benchmark advance the scheduler's clock.
	clockNodes = "comfyui/tests/bench_evening_clock.py"
	// editLead is the time from an edit to its Run. It is an assumption.
	editLead = 5 * time.Second
	// quietTime without background work lets the benchmark skip the rest of a pause.
	quietTime = 1500 * time.Millisecond
	// idleModelTimeout is the default of coordinator.idle_model_timeout.
	idleModelTimeout = 10 * time.Minute
)

// mixedStandIn has the settings of every ComfyUI and child that plays the script. The prices are assumptions.
var mixedStandIn = standInSettings{RAM: householdRAM, loadingCosts: loadingCosts{DiskRate: 2e9, LoRASeconds: 1}}

// mixedHousehold is a new setup that plays a script. All its PCs have ComfyUI and the model files.
type mixedHousehold struct {
	name, title string
	pcs         []simulatedPC // ComfyUI has the first GPU of the first PC.
	hasWiFi     bool
	// alternative has the GPUs of the best setup without distorch, with a plain ComfyUI on each. It may be nil.
	alternative      simulatedPC
	alternativeTitle string
	maxToAlternative float64 // the target for the total wait ÷ the alternative's; 0 is no target
	maxLastToAlone   float64 // the target for the last Run's wait ÷ its wait in ComfyUI alone; 0 omits that row
}

func mixedHouseholds() []mixedHousehold {
	equal := simulatedPC{rtx3060, rtx3060}
	return []mixedHousehold{{
		name: "laptop", title: "a laptop with its desktop", pcs: []simulatedPC{{rtx4060Laptop}, {rtx4090}},
		alternative: simulatedPC{rtx4090}, alternativeTitle: "desktop", maxToAlternative: 1.1,
	}, {
		name: "one-pc", title: "two equal GPUs in one PC", pcs: []simulatedPC{equal},
		alternative: equal, alternativeTitle: "dispatcher", maxToAlternative: 0.7,
	}, {
		name: "two-pcs", title: "two equal PCs", pcs: []simulatedPC{{rtx3060}, {rtx3060}},
		alternative: equal, alternativeTitle: "dispatcher", maxToAlternative: 0.8,
	}}
}

// awkwardHouseholds are compared only with ComfyUI alone.
func awkwardHouseholds() []mixedHousehold {
	return []mixedHousehold{
		{name: "one-pc", title: "awkward Runs in one PC", pcs: []simulatedPC{{rtx3060, rtx3060}}},
		{name: "wi-fi", title: "awkward Runs on Wi-Fi", pcs: []simulatedPC{{rtx3060}, {rtx3060}}, hasWiFi: true},
	}
}

// listBaselines returns the GPUs of ComfyUI alone, and those of the alternative.
func (m mixedHousehold) listBaselines() []simulatedPC {
	if m.alternative == nil {
		return []simulatedPC{m.pcs[0][:1]}
	}
	return []simulatedPC{m.pcs[0][:1], m.alternative}
}

// mixedScene is a household whose user presses Run at a fixed time after each edit.
type mixedScene struct {
	mixedHousehold
	script string // a name for loadScript, or "" for the one of -script
	lead   time.Duration
}

// mixedSections returns a section for all baselines, and one for each scene.
func mixedSections() []harness.Section {
	all := []harness.Section{{Name: "mixed-baselines", Title: "the script mixed without distorch", Run: measureMixedBaselines}}
	for _, lead := range []time.Duration{editLead, 0} {
		for _, setup := range mixedHouseholds() {
			setup.name = "mixed-" + setup.name
			if lead == 0 {
				setup.name += "-0s"
				setup.title += ", Run at once"
				setup.maxToAlternative = 0
			}
			all = append(all, mixedScene{setup, "mixed", lead}.makeSection("the script mixed: "))
		}
	}
	for _, setup := range awkwardHouseholds() {
		setup.name = "awkward-" + setup.name
		all = append(all, mixedScene{setup, "awkward", editLead}.makeSection("the script awkward: "))
	}
	onePC, twoPCs := mixedHouseholds()[1], mixedHouseholds()[2]
	for _, each := range []struct {
		script string
		setup  mixedHousehold
		target float64
	}{
		{"distilled", onePC, 0.78},
		{"short-queues", onePC, 0.85},
		{"packs", onePC, 0.75},
		{"packs", twoPCs, 0.85},
		{"detailer", mixedHousehold{name: onePC.name, title: onePC.title, pcs: onePC.pcs, maxLastToAlone: 0.62}, 0},
		{"", onePC, 0},
		{"", twoPCs, 0},
	} {
		name, setup := cmp.Or(each.script, "script"), each.setup
		setup.name, setup.title, setup.maxToAlternative = name+"-"+setup.name, name+", "+setup.title, each.target
		all = append(all, mixedScene{setup, each.script, editLead}.makeSection("the evening "))
	}
	return all
}

func (s mixedScene) makeSection(titlePrefix string) harness.Section {
	return harness.Section{Name: s.name, Title: titlePrefix + s.title, Run: s.measure}
}

// measureMixedBaselines replaces the baselines of all households in the cache.
func measureMixedBaselines(ctx context.Context, o *harness.Options, r *harness.Report) error {
	begin := time.Now()
	runs, err := mixedScene{script: "mixed"}.loadRuns(o)
	if err != nil {
		return err
	}
	baselines, err := newScriptBaselines(ctx, o, runs)
	if err != nil {
		return err
	}
	var setups []simulatedPC
	for _, setup := range mixedHouseholds() {
		for _, gpus := range setup.listBaselines() {
			if !slices.ContainsFunc(setups, func(other simulatedPC) bool { return slices.Equal(other, gpus) }) {
				setups = append(setups, gpus)
			}
		}
	}
	if err := baselines.measure(ctx, setups); err != nil {
		return err
	}
	played, err := baselines.provide(ctx, setups...)
	if err != nil {
		return err
	}
	for i, each := range played {
		r.Note("a plain ComfyUI on each of %v: %.1f s, from %.1f", setups[i], sum(each.Waits), each.Waits)
	}
	r.Note("this section took %.1f minutes", time.Since(begin).Minutes())
	return nil
}

// errNoInput is the cause of a section's error if only a flag is missing. A run without -only skips that section.
var errNoInput = errors.New("this section needs a further flag")

// loadRuns returns the Runs of the scene's script.
func (s mixedScene) loadRuns(o *harness.Options) ([]scriptRun, error) {
	if o.PCs != 0 || o.Parts.String() != "" {
		return nil, errors.New("the script runs only as a whole: leave out -pcs and -parts, and select sections with -only")
	}
	name := cmp.Or(s.script, o.Script)
	if name == "" {
		return nil, fmt.Errorf("%w: give -script FILE, or -script %sN for a random script", errNoInput, drawnPrefix)
	}
	steps, err := loadScript(name)
	if err != nil {
		return nil, err
	}
	samplingSteps := 0
	if o.Small {
		samplingSteps = smallSteps
	}
	runs := expandScript(steps, samplingSteps)
	if o.Packs == "" && slices.ContainsFunc(listPrompts(runs), scriptPrompt.needsPacks) {
		return nil, fmt.Errorf("%w: the script %s uses node packs, so give their folder with -packs", errNoInput, name)
	}
	return runs, nil
}

// measure provides the baselines, and plays the script with distorch. With -small, it measures no baseline.
func (s mixedScene) measure(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	begin := time.Now()
	runs, err := s.loadRuns(o)
	if errors.Is(err, errNoInput) && o.Only.String() == "" {
		r.Note("skipped, because %v", err)
		return nil
	} else if err != nil {
		return err
	}
	baselines, err := newScriptBaselines(ctx, o, runs)
	if err != nil {
		return err
	}
	report := mixedReport{Report: r, scene: s, runs: runs}
	if !o.Small {
		played, err := baselines.provide(ctx, s.listBaselines()...)
		if err != nil {
			return err
		}
		report.alone, report.alternative = played[0], played[len(played)-1]
	}
	files := listScriptFiles(runs)
	network := ethernet
	if s.hasWiFi {
		network = wiFi
	}
	h, err := startHomeOn(ctx, o, s.name, baselines.files, network)
	defer func() { err = errors.Join(err, h.close()) }()
	if err != nil {
		return err
	}
	if err := h.startReady(ctx, s.pcs, files); err != nil {
		return err
	}
	r.Note("distorch is ready after %.0f s", time.Since(begin).Seconds())

	var peaks peakRAM
	var watching sync.WaitGroup
	watchCtx, endWatch := context.WithCancel(ctx)
	defer watching.Wait()
	defer endWatch()
	watching.Go(func() { peaks.watch(watchCtx, h) })
	report.printHeader()
	var results []playedRun
	for i, run := range runs {
		result, err := h.playRun(ctx, run, s.lead)
		if err != nil {
			return fmt.Errorf("%s: %w", run.title, err)
		}
		report.printRun(i, result)
		results = append(results, result)
	}
	endWatch()
	watching.Wait()
	report.reportWaits(results)
	report.reportRAM(&peaks)
	r.Note("this section took %.1f minutes", time.Since(begin).Minutes())
	return nil
}

// startReady starts the PCs and ComfyUI, and waits until each other GPU has passed its test.
func (h *eveningHome) startReady(ctx context.Context, pcs []simulatedPC, files []modelFile) error {
	h.hasGuests = true
	h.standIn = mixedStandIn
	h.setRAM(householdRAM)
	if err := linkCustomNodes(h.inComfyUI(""), clockNodes); err != nil {
		return err
	}
	if err := h.startWithFiles(ctx, pcs, files); err != nil {
		return err
	}
	return h.awaitReadiness(ctx)
}

// awaitReadiness opens the page, and waits until each other GPU has passed its test.
func (h *eveningHome) awaitReadiness(ctx context.Context) error {
	var status comfyui.LookaheadStatus
	err := h.Comfy.Await(ctx, func() (isReady bool, err error) {
		backoff.Sleep(ctx, time.Second)
		if err := h.postEdit(ctx, nil); err != nil { // The page is open, without a workflow.
			return false, err
		}
		status, err = h.Comfy.ReadLookahead(ctx)
		return status.Readiness.State == "ready", err
	})
	if err != nil {
		return fmt.Errorf("wait until distorch is ready: %w; the tab shows %q", err, status.Readiness.Text)
	}
	return nil
}

// postEdit reports the user's presence and the open workflow, as the page does.
func (h *eveningHome) postEdit(ctx context.Context, prompt comfyui.Graph) error {
	if err := h.Comfy.Call(ctx, "/api/distorch/presence", struct{}{}, nil); err != nil {
		return err
	}
	return h.Comfy.Call(ctx, "/api/distorch/next", map[string]any{"prompt": prompt}, nil)
}

// awaitQuiet waits until nothing works in the background, or until the deadline. A child's simulated GPU takes no CPU
// time, so the tab is asked about it.
func (h *eveningHome) awaitQuiet(ctx context.Context, deadline time.Time) error {
	for time.Now().Before(deadline) {
		isIdle := h.staysIdle(ctx, min(quietTime, time.Until(deadline)))
		status, err := h.Comfy.ReadLookahead(ctx)
		if err != nil || isIdle && !status.HasWorkingGPU() {
			return err
		}
	}
	return nil
}

// pause lets a period pass. Once nothing works in the background, it advances the scheduler's clock instead of sleeping.
// A long period also ends the agents' idle models, and then waits for the work that expired timeouts have caused.
func (h *eveningHome) pause(ctx context.Context, period time.Duration) error {
	end := time.Now().Add(period)
	if err := h.awaitQuiet(ctx, end); err != nil {
		return err
	}
	if err := h.Comfy.Call(ctx, "/bench/skip", max(0, time.Until(end).Seconds()), nil); err != nil {
		return err
	}
	if period <= idleModelTimeout {
		return nil
	}
	// The coordinator's clock cannot be advanced, so a request has the effect of its timeout.
	web, err := h.Cluster.WebAs(ctx, "break")
	if err != nil {
		return err
	}
	defer web.Close()
	if _, err := web.Call(ctx, "POST", "/v1/free", []byte(`{"free_memory":true}`)); err != nil {
		return err
	}
	return h.awaitQuiet(ctx, time.Now().Add(thinkTime))
}

// playedRun has the measurements of one Run with distorch.
type playedRun struct {
	seconds      float64
	routes       []string // of each prompt
	agentSeconds float64  // GPU time
	otherSeconds float64  // CPU time of programs outside the benchmark
	traces       int
}

// playRun thinks, edits the workflow, presses Run after lead, and waits for the results.
func (h *eveningHome) playRun(ctx context.Context, run scriptRun, lead time.Duration) (result playedRun, err error) {
	if err := h.pause(ctx, run.pause-lead); err != nil {
		return result, err
	}
	if run.cancelsFirst {
		cancelling, err := h.Comfy.InterruptAfter(ctx, run.cancelled.build(), cancelDelay)
		if err != nil {
			return result, err
		}
		result.seconds = cancelling.Seconds()
		backoff.Sleep(ctx, plainPause)
	}
	if run.scrollsFirst {
		if err := h.scroll(ctx, run.prompts[0]); err != nil {
			return result, err
		}
		lead = 0
	}
	prompts := buildGraphs(run.prompts)
	if err := h.postEdit(ctx, prompts[0]); err != nil {
		return result, err
	}
	backoff.Sleep(ctx, lead)

	processes := append(h.Cluster.Processes(), h.Comfy.Process)
	before, otherSeconds := h.readCounters(), readOtherCPUSeconds(processes)
	if len(prompts) > 1 {
		if err := h.Comfy.Call(ctx, "/api/distorch/queueing", map[string]int{"count": len(prompts)}, nil); err != nil {
			return result, err
		}
	}
	seconds, err := timeQueue(ctx, h.Comfy, prompts)
	if err != nil {
		return result, err
	}
	result.seconds += seconds
	result.otherSeconds = max(0, readOtherCPUSeconds(processes)-otherSeconds)
	used := h.readCounters().since(before)
	result.agentSeconds, result.traces = sum(used.agentSeconds[:]), used.traces
	result.routes, err = h.readRoutes(ctx, len(prompts))
	return result, err
}

// readRoutes returns the routes of the latest prompts. ComfyUI writes its history after it has reported a prompt's end.
func (h *eveningHome) readRoutes(ctx context.Context, count int) ([]string, error) {
	err := h.Comfy.Await(ctx, func() (bool, error) {
		var queue struct {
			Running []any `json:"queue_running"`
		}
		err := h.Comfy.Call(ctx, "/api/queue", nil, &queue)
		return len(queue.Running) == 0, err
	})
	if err != nil {
		return nil, err
	}
	var history routeHistory
	err = h.Comfy.Call(ctx, fmt.Sprint("/api/history?max_items=", count), nil, &history)
	return history.listRoutes(), err
}
