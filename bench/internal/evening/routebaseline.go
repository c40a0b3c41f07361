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
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
)

// aloneSeconds ends the prompts of ComfyUI alone early, because they mostly wait for a simulated GPU and hardly vary.
const aloneSeconds = 20

// readAloneSeconds returns the seconds of a scene's warm prompts in ComfyUI alone. It measures them unless the cache
// has them. files is the folder of the model files.
func (s routeScene) readAloneSeconds(
	ctx context.Context, o *harness.Options, gpu simulatedGPU, files string,
) (seconds []float64, err error) {
	cache, err := locateCache(o)
	if err != nil {
		return nil, err
	}
	file := filepath.Join(cache, "alone", s.nameBaseline(gpu, o.Packs))
	if text, err := os.ReadFile(file); err == nil && json.Unmarshal(text, &seconds) == nil && len(seconds) > 0 {
		return seconds, nil
	}
	setup := plainSetup{gpus: simulatedPC{gpu}, files: s.workload.listFiles()}
	if s.workload.splitsGuidance {
		setup.gpus = append(setup.gpus, gpu)
		setup.standIn.SplitsGuidance = true
	}
	err = withPlainComfyUIs(ctx, o, setup, files, func(servers []*comfyui.Server) (err error) {
		seconds, err = s.measureAlone(ctx, servers[0])
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("%s in ComfyUI alone: %w", s.title, err)
	}
	text, err := json.Marshal(seconds)
	return seconds, errors.Join(err, os.MkdirAll(filepath.Dir(file), 0o700), os.WriteFile(file, text, 0o600))
}

// withCFGSplit returns the scene with ComfyUI's node MultiGPU CFG Split, which uses a second GPU of the same kind.
func (s routeScene) withCFGSplit() routeScene {
	s.title += " and MultiGPU CFG Split"
	s.workload.splitsGuidance = true
	return s
}

// nameBaseline returns a file name that is equal for scenes with an equal baseline.
func (s routeScene) nameBaseline(gpu simulatedGPU, packs string) string {
	rates := fmt.Sprint(gpu.speedPercent(), eveningFLOPRate, eveningMemoryRate)
	key := fmt.Sprintln(s.workload.buildPrompt(firstPrompt), s.prompts, gpu, rates, packs)
	return fmt.Sprintf("%.8x.json", sha256.Sum256([]byte(key)))
}

// measureAlone loads and traces the models in a prompt of one step, and then times single prompts.
func (s routeScene) measureAlone(ctx context.Context, server *comfyui.Server) (seconds []float64, err error) {
	warmUp := s.workload
	warmUp.steps = 1
	if _, err := pressRun(ctx, server, warmUp.buildPrompt(0)); err != nil {
		return nil, err
	}
	for total := 0.0; len(seconds) < s.prompts && (len(seconds) < alonePrompts || total < aloneSeconds); {
		took, err := pressRun(ctx, server, s.workload.buildPrompt(firstPrompt+len(seconds)))
		if err != nil {
			return nil, err
		}
		seconds = append(seconds, took)
		total += took
	}
	return seconds, nil
}

// pressRun runs one prompt after a pause, and returns the seconds until its result is saved.
func pressRun(ctx context.Context, server *comfyui.Server, prompt comfyui.Graph) (float64, error) {
	backoff.Sleep(ctx, time.Second) // ComfyUI collects garbage after a prompt.
	ctx, cancel := context.WithTimeout(ctx, singlePromptTimeout)
	defer cancel()
	var timeline comfyui.Timeline
	if err := server.Follow(ctx, &timeline, []comfyui.Graph{prompt}); err != nil {
		return 0, err
	}
	if timeline.Saved != 1 {
		return 0, fmt.Errorf("the prompt saved %d results", timeline.Saved)
	}
	return timeline.Seconds(), nil
}
