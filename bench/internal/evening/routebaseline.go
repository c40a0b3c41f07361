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
	setup := plainSetup{gpus: simulatedPC{gpu}, files: s.workload.listFiles()}
	if s.workload.splitsGuidance {
		setup.gpus = append(setup.gpus, gpu)
		setup.standIn.SplitsGuidance = true
	}
	err = cacheBaseline(o, s.nameBaseline(gpu, o.Packs), &seconds, func() error {
		return withPlainComfyUIs(ctx, o, setup, files, func(servers []*comfyui.Server) (err error) {
			seconds, err = s.measureAlone(ctx, servers[0])
			return err
		})
	})
	if err != nil {
		return nil, fmt.Errorf("%s in ComfyUI alone: %w", s.title, err)
	}
	return seconds, nil
}

// cacheBaseline reads times from the cache. If that lacks them, measure must set them, and they are stored.
func cacheBaseline(o *harness.Options, name string, times any, measure func() error) error {
	cache, err := locateCache(o)
	if err != nil {
		return err
	}
	file := filepath.Join(cache, "alone", name)
	if text, err := os.ReadFile(file); err == nil && json.Unmarshal(text, times) == nil {
		return nil
	}
	if err := measure(); err != nil {
		return err
	}
	text, err := json.Marshal(times)
	return errors.Join(err, os.MkdirAll(filepath.Dir(file), 0o700), os.WriteFile(file, text, 0o600))
}

// withCFGSplit returns the scene with ComfyUI's node MultiGPU CFG Split, which uses a second GPU of the same kind.
func (s routeScene) withCFGSplit() routeScene {
	s.title += " and MultiGPU CFG Split"
	s.workload.splitsGuidance = true
	return s
}

// nameBaseline returns a file name that is equal for scenes with an equal baseline.
func (s routeScene) nameBaseline(gpu simulatedGPU, packs string) string {
	return nameBaseline(gpu, packs, s.workload.buildPrompt(firstPrompt), s.prompts)
}

func nameBaseline(gpu simulatedGPU, packs string, work ...any) string {
	key := fmt.Sprintln(work, gpu, gpu.speedPercent(), eveningFLOPRate, eveningMemoryRate, packs)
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
		timeline, err := pressRun(ctx, server, s.workload.buildPrompt(firstPrompt+len(seconds)))
		if err != nil {
			return nil, err
		}
		seconds = append(seconds, timeline.Seconds())
		total += timeline.Seconds()
	}
	return seconds, nil
}

// pressRun runs one prompt after a pause, and returns its events until its result is saved.
func pressRun(ctx context.Context, server *comfyui.Server, prompt comfyui.Graph) (timeline comfyui.Timeline, err error) {
	backoff.Sleep(ctx, time.Second) // ComfyUI collects garbage after a prompt.
	ctx, cancel := context.WithTimeout(ctx, comfyui.PromptTimeout)
	defer cancel()
	if err := server.Follow(ctx, &timeline, []comfyui.Graph{prompt}); err != nil {
		return timeline, err
	}
	if timeline.Saved != 1 {
		return timeline, fmt.Errorf("the prompt saved %d results", timeline.Saved)
	}
	return timeline, nil
}
