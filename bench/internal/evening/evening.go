// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package evening measures a ComfyUI user's session on one to four PCs, with models of the published sizes on
// simulated GPUs.
//
// Only the command bench imports it.
package evening

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
)

// No copy is under way if less than idleLinkBytes are sent within idleLinkTime.
const idleLinkBytes, idleLinkTime = 10e6, 15 * time.Second

// Sections returns the sections of `bench evening`.
func Sections() (all []harness.Section) {
	for _, m := range eveningModels() {
		all = append(all, harness.Section{Name: m.name, Title: "an evening with " + m.title + ", on one PC and on two", Run: m.measure})
	}
	return append(slices.Concat(mixedSections(), all, unchangedSections(), queueSections(), routeSections(), singleSections()), harness.Section{Name: "equal", Title: "SDXL and FLUX.2 klein 4B on the CPU, against ComfyUI's own results", Run: equalityFigures})
}

// eveningScene is one action of the user.
type eveningScene struct {
	name, title string // -parts selects by the name
	prompts     int    // The user waits for each one before the next.
	edits       templateEdits
	hasNewTexts bool
	isOther     bool // it uses the other model
	awaitCopy   bool // the scene begins when the second PC has its files
}

// scenes returns the evening in order.
func (m eveningModel) scenes() []eveningScene {
	all := []eveningScene{
		{name: "first", title: "the first prompt", prompts: 1, hasNewTexts: true},
		{name: "edited", title: "two edited prompts", prompts: 2, hasNewTexts: true},
		{name: "warm", title: "another seed", prompts: 1},
		{name: "other", title: "another model", prompts: 1, hasNewTexts: true, isOther: true, awaitCopy: true},
		{name: "back", title: "back to the first model", prompts: 1, hasNewTexts: true},
	}
	if !m.isCheckpoint() {
		return all
	}
	return append(all, []eveningScene{
		{name: "patch-added", title: "FreeU added, two steps", prompts: 1, edits: templateEdits{isPatched: true, steps: 2}},
		{name: "patched", title: "another seed with FreeU", prompts: 1, edits: templateEdits{isPatched: true}},
		{name: "strength", title: "another LoRA strength, two steps", prompts: 1, edits: templateEdits{strength: 0.8, steps: 2}},
	}...)
}

// nextEdits returns the edits of the scene's next prompt. Each prompt has its own seed.
func (s eveningScene) nextEdits(previous templateEdits) templateEdits {
	edits := s.edits
	edits.seed, edits.text = previous.seed+1, previous.text
	if s.hasNewTexts {
		edits.text++
	}
	return edits
}

// sceneResult has the measurements of one scene.
type sceneResult struct {
	comfyui.Timeline
	eveningUsage
	peakRAM float64
}

// eveningResult has the measurements of one household. The zero value is a household that did not run.
type eveningResult struct {
	scenes    map[string]*sceneResult // by name
	copied    copyEnd
	isFetched bool // the benchmark had to ask for the copy
}

// eveningBench measures the evening of one model.
type eveningBench struct {
	*harness.Options
	*harness.Report
	model eveningModel
	files string  // the folder
	bytes float64 // of the diffusion model's files
}

// measure runs the scenes on one PC and then on two. The first scene always runs, because it loads the models.
func (m eveningModel) measure(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	if o.PCs < 0 || o.PCs > 2 {
		return fmt.Errorf("-pcs %d: give 1 or 2, or leave it out to compare both", o.PCs)
	}
	var scenes []eveningScene
	var names []string
	for i, s := range m.scenes() {
		if names = append(names, s.name); i == 0 || o.Parts.MatchString(s.name) {
			scenes = append(scenes, s)
		}
	}
	if !slices.ContainsFunc(names, o.Parts.MatchString) {
		return fmt.Errorf("-parts %s matches none of the scenes %v", o.Parts, names)
	}
	b, begin := &eveningBench{Options: o, Report: r, model: m}, time.Now()
	if b.files, err = provideSparseFiles(ctx, o, slices.Concat(m.files(), m.other().files())); err != nil {
		return err
	}
	for _, file := range m.diffusion {
		info, err := os.Stat(file.pathIn(b.files))
		if err != nil {
			return err
		}
		b.bytes += float64(info.Size())
	}
	var results [2]eveningResult
	for i := range results {
		if pcs := i + 1; err == nil && (o.PCs == 0 || o.PCs == pcs) {
			results[i], err = b.runHome(ctx, fmt.Sprintf("%s-%dpc", m.name, pcs), pcs, scenes)
		}
	}
	b.reportFigures(results[0], results[1])
	b.reportRun(time.Since(begin), results[:])
	return err
}

// runHome starts a new household and runs scenes in it. After an error, the result has the scenes that ended.
func (b *eveningBench) runHome(ctx context.Context, name string, pcs int, scenes []eveningScene) (result eveningResult, err error) {
	begin := time.Now()
	h, err := startHome(ctx, b.Options, name, b.files)
	defer func() { err = errors.Join(err, h.close()) }()
	if err != nil {
		return result, err
	}
	if err := h.linkFiles(b.model.other().vae); err != nil { // an agent measures its disk with a model file
		return result, err
	}
	if err := linkCustomNodes(h.inComfyUI(""), grainNodes); err != nil {
		return result, err
	}
	for range pcs {
		if err := h.addPC(ctx); err != nil {
			return result, err
		}
	}
	if err := h.connectComfyUI(ctx); err != nil {
		return result, err
	}
	b.Note("%s: started in %.0f s", name, time.Since(begin).Seconds())

	var monitor eveningMonitor
	var watching sync.WaitGroup
	ctx, cancel := context.WithCancel(ctx)
	defer watching.Wait()
	defer cancel()
	watching.Go(func() { monitor.watch(ctx, h, b.model.diffusion) })
	result.scenes = map[string]*sceneResult{}
	needsCopy := pcs > 1
	for _, s := range scenes {
		if s.awaitCopy && needsCopy {
			if result.isFetched, err = b.awaitCopy(ctx, h); err != nil {
				return result, err
			}
			needsCopy = false
		}
		_, result.copied = monitor.take() // resets the peak of RAM
		scene, err := h.runScene(ctx, b.model, s)
		if err != nil {
			return result, fmt.Errorf("%s, %s: %w", name, s.title, err)
		}
		scene.peakRAM, result.copied = monitor.take()
		result.scenes[s.name] = scene
		b.Note("  %s: %.1f s; %s\n      %s", s.name, scene.Seconds(), scene.describe(), scene.describeCPU())
	}
	return result, nil
}

// awaitCopy waits until the second PC has all files, or the link is idle. If that PC then lacks the diffusion model,
// it fetches the model and returns true.
func (b *eveningBench) awaitCopy(ctx context.Context, h *eveningHome) (isFetched bool, err error) {
	begin := time.Now()
	ctx, cancel := context.WithTimeout(ctx, comfyui.PromptTimeout)
	defer cancel()
	for active, sent := begin, h.readUsage().sent; ctx.Err() == nil && !h.hasCopies(b.model.files()) && time.Since(active) < idleLinkTime; {
		backoff.Sleep(ctx, monitorInterval)
		if now := h.readUsage().sent; now-sent >= idleLinkBytes {
			active, sent = time.Now(), now
		}
	}
	if isFetched = !h.hasCopies(b.model.diffusion); isFetched {
		for _, file := range b.model.diffusion {
			_, unhashed := h.Cluster.Command(ctx, "models", "verify", file.name())
			_, uncopied := h.Cluster.Command(ctx, "models", "fetch", h.Agents[1], file.name())
			if !h.hasCopies([]modelFile{file}) {
				err = errors.Join(err, unhashed, uncopied)
			}
		}
	}
	backoff.Sleep(ctx, 2*monitorInterval) // for the monitor to see the copy
	missing := slices.DeleteFunc(b.model.files(), func(f modelFile) bool { return h.hasCopies([]modelFile{f}) })
	b.Note("  waited %.0f s for the copies; not copied whole: %v", time.Since(begin).Seconds(), missing)
	return isFetched, errors.Join(err, ctx.Err())
}

func (h *eveningHome) runScene(ctx context.Context, m eveningModel, s eveningScene) (*sceneResult, error) {
	if s.isOther {
		m = m.other()
	}
	if err := h.addModel(ctx, m); err != nil {
		return nil, err
	}
	backoff.Sleep(ctx, time.Second) // ComfyUI collects garbage after a prompt
	result, before := &sceneResult{}, h.readUsage()
	for range s.prompts {
		h.edits = s.nextEdits(h.edits)
		if err := h.Comfy.Follow(ctx, &result.Timeline, []comfyui.Graph{newTemplate(h.Writer, m, h.edits).Graph}); err != nil {
			return nil, err
		}
	}
	result.eveningUsage = h.readUsage().since(before)
	if result.Saved != result.Succeeded || result.gpuSeconds() == 0 {
		return nil, fmt.Errorf("%d prompts saved %d results, with %.1f s of GPU work", result.Succeeded, result.Saved, result.gpuSeconds())
	}
	return result, nil
}
