// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/household"
	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	queueLength = 8
	// baselineQueueSeconds limits a queue of ComfyUI alone. Its time for queueLength prompts is extrapolated.
	baselineQueueSeconds = 40
	singlePrompts        = 3
	restarts             = 5
	// pageLoad is the time from ComfyUI's first answer to the first press of Run.
	pageLoad = 10 * time.Second
	// firstText gives all texts a number of three digits, and so an equal number of tokens.
	firstText = 100
)

type sceneKind int

const (
	firstScene       sceneKind = iota // one prompt, which loads the models
	queueScene                        // one press of Run queues all prompts
	localScene                        // single prompts, which stay on the first PC
	preparedScene                     // single prompts without pauses, with "Prepare the next image"
	preparedAndPause                  // the same, with a pause as long as one image before each
	restartScene                      // a queue after a restart of ComfyUI, which has no loaded model and no measurement
	coldScene                         // a queue as the first action in a new household, whose second PC has no files
)

// unchangedScene is one action of a user whose workflow has ComfyUI's own loaders.
type unchangedScene struct {
	name, title      string // -parts selects by the name
	kind             sceneKind
	prompts          int
	firstSeed        int
	hasNewTexts      bool
	isClusterStopped bool
}

// unchangedScenes returns the scenes in order. Local prompts follow served ones, which must not have unloaded a model.
func unchangedScenes() []unchangedScene {
	all := []unchangedScene{
		{name: "first", title: "the first prompt", kind: firstScene, prompts: 1},
		{name: "run8-equal", title: "Run × 8, equal texts", kind: queueScene, prompts: queueLength},
		{name: "run8-new", title: "Run × 8, new texts", kind: queueScene, prompts: queueLength, hasNewTexts: true},
		{name: "local-on", title: "a local prompt, cluster on", kind: localScene, prompts: singlePrompts, hasNewTexts: true},
		{name: "prepare-presses", title: "prepared, 8 presses without pauses", kind: preparedScene, prompts: queueLength},
		{name: "prepare-pause", title: "prepared, after a pause", kind: preparedAndPause, prompts: 1 + singlePrompts},
	}
	for i := 1; i <= restarts; i++ {
		all = append(all, unchangedScene{name: fmt.Sprint("restart-", i), title: fmt.Sprint("Run × 8 after restart ", i), kind: restartScene, prompts: queueLength})
	}
	all = append(all, unchangedScene{name: "local-off", title: "a local prompt, cluster stopped", kind: localScene, prompts: singlePrompts, hasNewTexts: true, isClusterStopped: true})
	all = append(all, unchangedScene{name: "cold", title: "Run × 8, cold", kind: coldScene, prompts: queueLength})
	for i := range all {
		all[i].firstSeed = 2 * queueLength * i
	}
	return all
}

func (s unchangedScene) isPrepared() bool {
	return s.kind == preparedScene || s.kind == preparedAndPause
}

// edits returns the edits of the scene's prompt i, which are equal with and without the node pack. Each prompt has its
// own seed.
func (s unchangedScene) edits(i int) templateEdits {
	edits := templateEdits{seed: s.firstSeed + i, text: firstText, isPatched: true}
	if s.hasNewTexts {
		edits.text += edits.seed
	}
	return edits
}

func unchangedSections() (all []harness.Section) {
	for _, m := range append(eveningModels(), ltxModel(), wholeLTXModel()) {
		if m.name == "sdxl" {
			m.title += " and FreeU"
		}
		all = append(all, harness.Section{Name: "unchanged-" + m.name, Title: "an unchanged workflow of " + m.title + ", without the node pack and with two PCs", Run: m.measureUnchanged})
	}
	return all
}

// selectScenes returns the first scene and those that -parts selects. Without -parts, only the fastest model has single
// prompts, restarts and a cold queue, because they take long and a fixed delay matters most there.
func (m eveningModel) selectScenes(o *harness.Options) ([]unchangedScene, error) {
	var names []string
	scenes := slices.DeleteFunc(unchangedScenes(), func(s unchangedScene) bool {
		names = append(names, s.name)
		isLeftOut := o.Parts.String() == "" && m.name != "klein" && s.kind != queueScene
		return s.kind != firstScene && (isLeftOut || !o.Parts.MatchString(s.name))
	})
	if !slices.ContainsFunc(names, o.Parts.MatchString) {
		return nil, fmt.Errorf("-parts %s matches none of the scenes %v", o.Parts, names)
	}
	return scenes, nil
}

// splitByHousehold returns the scenes of each household. The cold queue needs a new one, without the first prompt.
func splitByHousehold(scenes []unchangedScene) [][]unchangedScene {
	last := len(scenes) - 1
	switch {
	case scenes[last].kind != coldScene:
		return [][]unchangedScene{scenes}
	case last == 1: // no other scene needs the first prompt
		return [][]unchangedScene{scenes[last:]}
	}
	return [][]unchangedScene{scenes[:last], scenes[last:]}
}

// unchangedResult has the measurements of one scene.
type unchangedResult struct {
	presses []comfyui.Timeline
	outputs []string // the digest of each saved image or video
	unchangedCounters
}

// unchangedResults has the scenes that ended, by name.
type unchangedResults map[string]*unchangedResult

// measureUnchanged writes the model's files and runs the selected scenes.
func (m eveningModel) measureUnchanged(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	if o.PCs < 0 || o.PCs > 1 {
		return fmt.Errorf("-pcs %d: give 1 for ComfyUI alone, or leave it out to compare it with two PCs", o.PCs)
	}
	scenes, err := m.selectScenes(o)
	if err != nil {
		return err
	}
	b, begin := &eveningBench{Options: o, Report: r, model: m}, time.Now()
	if b.files, err = provideSparseFiles(ctx, o, append(m.files(), calibrationFile)); err != nil {
		return err
	}
	for _, group := range splitByHousehold(scenes) {
		if err := b.compareUnchanged(ctx, group); err != nil {
			return err
		}
	}
	b.Note("this section took %.1f minutes", time.Since(begin).Minutes())
	return nil
}

// compareUnchanged runs the scenes in a new ComfyUI without the node pack, and then in one with it and two PCs.
func (b *eveningBench) compareUnchanged(ctx context.Context, scenes []unchangedScene) error {
	name := "unchanged-" + b.model.name
	if scenes[0].kind == coldScene {
		name += "-cold"
	}
	alone, err := b.runAlone(ctx, name+"-alone", scenes)
	if err == nil && scenes[0].kind == coldScene && alone[scenes[0].name].traces > 0 {
		// Tracing has delayed this side only, because the other side finds the traces.
		alone, err = b.runAlone(ctx, name+"-alone", scenes)
	}
	if err != nil || b.PCs == 1 {
		return err
	}
	both, err := b.runWithOtherPC(ctx, name+"-2pc", scenes, alone)
	return errors.Join(err, b.reportUnchanged(alone, both))
}

// runAlone runs a short form of the scenes in ComfyUI without the node pack.
func (b *eveningBench) runAlone(ctx context.Context, name string, scenes []unchangedScene) (_ unchangedResults, err error) {
	h, err := startHome(ctx, b.Options, name, b.files)
	defer func() { err = errors.Join(err, h.close()) }()
	if err != nil {
		return nil, err
	}
	if err := h.startAlone(ctx, b.model); err != nil {
		return nil, err
	}
	b.Note("ComfyUI without the node pack")
	results := unchangedResults{}
	var singles *unchangedResult // the reference of both prepared scenes
	for _, s := range scenes {
		switch {
		case s.kind == restartScene:
			continue
		case s.kind == queueScene:
			s.prompts = min(max(int(baselineQueueSeconds/results["first"].localSeconds), 2), queueLength)
		case s.isPrepared() && singles != nil:
			results[s.name] = singles
			continue
		case s.isPrepared():
			s.kind, s.prompts = preparedScene, singlePrompts
		}
		if results[s.name], err = b.runUnchangedScene(ctx, h, s, 0); err != nil {
			return nil, err
		}
		if s.isPrepared() {
			singles = results[s.name]
		}
	}
	return results, nil
}

// runWithOtherPC runs the scenes with "Use my other GPUs". After an error, the result has the scenes that ended.
func (b *eveningBench) runWithOtherPC(ctx context.Context, name string, scenes []unchangedScene, alone unchangedResults) (results unchangedResults, err error) {
	begin := time.Now()
	h, err := startHome(ctx, b.Options, name, b.files)
	defer func() { err = errors.Join(err, h.close()) }()
	if err != nil {
		return nil, err
	}
	if err := h.startWithOtherPC(ctx, b.model); err != nil {
		return nil, err
	}
	b.Note("ComfyUI with the node pack and two PCs: started in %.0f s", time.Since(begin).Seconds())
	results = unchangedResults{}
	for i, s := range scenes {
		if i == 1 {
			if err := b.awaitWarmPC(ctx, h); err != nil {
				return results, err
			}
		}
		if err := h.Comfy.Call(ctx, "/settings/distorch.prepareNext", s.isPrepared(), nil); err != nil {
			return results, err
		}
		if s.kind == restartScene {
			if err := h.restartComfyUI(ctx); err != nil {
				return results, err
			}
			backoff.Sleep(ctx, pageLoad)
		}
		if s.isClusterStopped {
			if err := h.Cluster.StopProcesses(); err != nil {
				return results, err
			}
		}
		var pause time.Duration
		if s.kind == preparedAndPause {
			pause = time.Duration(slices.Min(alone[s.name].listWaits()) * float64(time.Second))
		}
		result, err := b.runUnchangedScene(ctx, h, s, pause)
		if err != nil {
			return results, err
		}
		results[s.name] = result
		if s.kind != localScene && s.kind != firstScene && result.served == 0 {
			status, err := h.Comfy.ReadLookahead(ctx)
			if err != nil {
				return results, err
			}
			b.Note("    no prompt was served; the sidebar's note: %q", status.Note)
		}
	}
	return results, nil
}

// awaitWarmPC waits until the second PC has completed a job. After a timeout the scenes still run, and miss their targets.
func (b *eveningBench) awaitWarmPC(ctx context.Context, h *eveningHome) error {
	for begin := time.Now(); ; backoff.Sleep(ctx, 4*monitorInterval) {
		status, err := h.Comfy.ReadLookahead(ctx)
		if err != nil {
			return err
		}
		if slices.Contains(status.WarmPCs, h.Agents[1]) || time.Since(begin) > comfyui.PromptTimeout {
			b.Note("  waited %.0f s; warm PCs: %v; the sidebar's note: %q", time.Since(begin).Seconds(), status.WarmPCs, status.Note)
			return nil
		}
	}
}

// runUnchangedScene presses Run as the page does, and waits for each press's prompts. pause precedes all presses but the first.
func (b *eveningBench) runUnchangedScene(ctx context.Context, h *eveningHome, s unchangedScene, pause time.Duration) (*unchangedResult, error) {
	var prompts []comfyui.Graph
	for i := range s.prompts + 1 { // the last one is only announced
		prompts = append(prompts, newTemplate(household.PromptWriter{}, b.model, s.edits(i)).Graph)
	}
	perPress := 1
	if s.kind == queueScene || s.kind == restartScene || s.kind == coldScene {
		perPress = s.prompts
	}
	result, before := &unchangedResult{}, h.readCounters()
	for i := 0; i < s.prompts; i += perPress {
		if i == 0 || s.kind == localScene {
			backoff.Sleep(ctx, time.Second) // ComfyUI collects garbage after a prompt
		} else {
			backoff.Sleep(ctx, pause)
		}
		var next comfyui.Graph
		if s.isPrepared() && len(h.Agents) > 0 {
			next = prompts[i+1]
		}
		var press comfyui.Timeline
		if err := h.Comfy.FollowWithNext(ctx, &press, prompts[i:i+perPress], next); err != nil {
			return nil, fmt.Errorf("%s: %w", s.title, err)
		}
		if press.Saved != perPress {
			return nil, fmt.Errorf("%s: %d prompts saved %d results", s.title, perPress, press.Saved)
		}
		result.presses = append(result.presses, press)
	}
	result.unchangedCounters = h.readCounters().since(before)
	b.Note("  %s: %d prompts in %.2f s, each after %.2f s; %s", s.name, s.prompts, result.seconds(), result.listWaits(), result.describe())
	var err error
	if s.kind == localScene {
		result.outputs, err = h.digestLatestOutputs(s.prompts)
	}
	return result, err
}
