// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/household"
)

// singleLoading has the assumed prices of loading in the scenes of single prompts.
var singleLoading = loadingCosts{DiskRate: 3e9, LoRASeconds: 1}

// singleBaseline has the seconds of a scene's prompts in ComfyUI alone.
type singleBaseline struct {
	First float64 `json:"first"`
	Warm  float64 `json:"warm"` // of the second prompt. Each later one has the same work.
}

// singleSections returns a section for each household.
func singleSections() (all []harness.Section) {
	for _, setup := range singleHouseholds() {
		all = append(all, harness.Section{Name: "single-" + setup.name, Title: setup.title + ": one prompt at a time", Run: setup.measure})
	}
	return all
}

// buildPrompt returns the scene's prompt i.
func (s singleScene) buildPrompt(i int) comfyui.Graph {
	edits := templateEdits{seed: 1 + i, text: firstText + i, hasNoLoRA: len(s.model.loras) == 0}
	return newTemplate(household.PromptWriter{}, s.model, edits).Graph
}

// measure runs the scenes that -parts selects.
func (setup singleHousehold) measure(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	if o.PCs < 0 || o.PCs > 1 {
		return fmt.Errorf("-pcs %d: give 1 for ComfyUI alone, or leave it out to compare it with distorch", o.PCs)
	}
	isLeftOut := func(s singleScene) bool { return !o.Parts.MatchString(s.model.name) }
	if setup.scenes = slices.DeleteFunc(slices.Clone(setup.scenes), isLeftOut); len(setup.scenes) == 0 {
		return fmt.Errorf("-parts %s matches no model of single-%s", o.Parts, setup.name)
	}
	begin := time.Now()
	files, err := provideSparseFiles(ctx, o, setup.listFiles())
	if err != nil {
		return err
	}
	o.AddCleanup(func() { _ = os.Remove(setup.describeStandIn(files).FileCache) }) // An earlier cleanup may have removed it.
	alone := make([]singleBaseline, len(setup.scenes))
	for i, s := range setup.scenes {
		if alone[i], err = setup.readAlone(ctx, o, s, files); err != nil {
			return fmt.Errorf("%s in ComfyUI alone: %w", s.model.title, err)
		}
		r.Note("after %.0f s: %s takes %.2f s in ComfyUI alone, and then %.2f s", time.Since(begin).Seconds(), s.model.title, alone[i].First, alone[i].Warm)
	}
	if o.PCs == 1 {
		return nil
	}
	h, err := startHome(ctx, o, "single-"+setup.name, files)
	defer func() { err = errors.Join(err, h.close()) }()
	if err != nil {
		return err
	}
	h.memory[0] = scaledMemory{ram: setup.ram, isRAMSimulated: true}
	h.gpuSettings = []string{setup.describeSlots()}
	h.standIn = setup.describeStandIn(files)
	if err := h.startWithFiles(ctx, []simulatedPC{setup.gpus}, setup.listFiles()); err != nil {
		return err
	}
	if err := h.awaitReadiness(ctx); err != nil {
		return err
	}
	r.Note("distorch has started after %.0f s", time.Since(begin).Seconds())
	for i, s := range setup.scenes {
		if err := setup.runScene(ctx, h, r, s, alone[i]); err != nil {
			return fmt.Errorf("%s: %w", s.model.title, err)
		}
	}
	r.Note("this section took %.1f minutes", time.Since(begin).Minutes())
	return nil
}

// describeStandIn returns the settings of ComfyUI and its children. files is the folder of the model files. The state
// of the file cache is beside it, because a child may write only files that are directly in shared memory.
func (setup singleHousehold) describeStandIn(files string) standInSettings {
	return standInSettings{
		loadingCosts: singleLoading, RAM: setup.ram, KernelSpeedup: setup.kernelSpeedup, FileCache: files + "-file-cache.json",
	}
}

// emptyFileCache makes the stand-ins read each file from the simulated disk again.
func emptyFileCache(standIn standInSettings) error {
	return os.WriteFile(standIn.FileCache, nil, 0o600)
}

// runScene runs and reports each prompt of a scene.
func (setup singleHousehold) runScene(ctx context.Context, h *eveningHome, r *harness.Report, s singleScene, alone singleBaseline) error {
	for i := range s.minGains {
		h.awaitIdle(ctx)
		if i == 0 {
			if err := emptyFileCache(h.standIn); err != nil {
				return err
			}
		}
		result, err := h.runSingles(ctx, []comfyui.Graph{s.buildPrompt(i)})
		if err != nil {
			return fmt.Errorf("prompt %d: %w", 1+i, err)
		}
		s.report(r, setup.title, i, alone, result)
		r.Note("    %s", result.describeRoute())
	}
	return nil
}

// report prints the gain of prompt i. gpus is the title of the household.
func (s singleScene) report(r *harness.Report, gpus string, i int, alone singleBaseline, result routeResult) {
	prompt, reference := "a warm prompt", alone.Warm
	if i == 0 {
		prompt, reference = "the first prompt", alone.First
	} else if i < len(s.minGains)-1 {
		prompt = "the second prompt"
	}
	details := fmt.Sprintf("%d of %d forwards divided by tokens", result.divided, result.forwards)
	if result.divided > 0 {
		details += fmt.Sprintf(", each with %.2f s of CPU time", result.dividedCPUSeconds/float64(result.divided))
	}
	r.Figure(fmt.Sprintf("%s on %s, %s: gain", s.model.title, gpus, prompt), reference/result.seconds[0], harness.Target{Want: s.minGains[i]},
		"alone %.2f s, distorch %.2f s; %s%s", reference, result.seconds[0], details, describeTraces(result.traces))
}

// readAlone returns the times of a scene in a new ComfyUI without the node pack. It measures them unless the cache has
// them. They exclude the time for tracing, which a real GPU does not need.
func (setup singleHousehold) readAlone(ctx context.Context, o *harness.Options, s singleScene, files string) (alone singleBaseline, err error) {
	setup.gpus, setup.hasSlowSlot = setup.gpus[:1], false
	plain := plainSetup{gpus: setup.gpus, gpuSettings: []string{setup.describeSlots()}, files: s.model.files(), standIn: setup.describeStandIn(files)}
	name := nameBaseline(setup.gpus[0], o.Packs, s.buildPrompt(0), plain.gpuSettings, setup.describeStandIn(""))
	err = cacheBaseline(o, name, &alone, func() error {
		if err := emptyFileCache(plain.standIn); err != nil {
			return err
		}
		return withPlainComfyUIs(ctx, o, plain, files, func(servers []*comfyui.Server) error {
			readCounters := func() unchangedCounters { return parseCounters("", readStandInLog(servers[0].BaseDirectory())) }
			for i, seconds := range []*float64{&alone.First, &alone.Warm} {
				before := readCounters()
				timeline, err := pressRun(ctx, servers[0], s.buildPrompt(i))
				if err != nil {
					return err
				}
				*seconds = timeline.Seconds() - readCounters().since(before).traceSeconds
			}
			return nil
		})
	})
	return alone, err
}
