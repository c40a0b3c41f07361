// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/household"
	"github.com/distorch/distorch/model/tensor"
)

const (
	videoRAM = 64 << 30
	// These are the usable MB/s of a slot.
	pcie4x8 = 13_000
	pcie3x4 = 3_200
	// videoCount includes the timed video, which is the last one.
	videoCount = 3
)

// videoHousehold is one PC whose user makes single videos with an unchanged template, each with a new text.
type videoHousehold struct {
	name, title string
	model       eveningModel
	gpus        simulatedPC // ComfyUI has the first one.
	ram         tensor.Bytes
	hasSlowSlot bool // for the last GPU

	minGain float64 // 0 is no target
}

// videoTimes are the seconds of one video.
type videoTimes struct {
	Seconds     float64 `json:"seconds"`
	StepSeconds float64 `json:"step_seconds"` // of its last step
}

func videoHouseholds() []videoHousehold {
	wan := workload{model: "wan"}.findModel(0)
	wan.pixels, wan.height, wan.frames = 832, 480, 81
	ltx := wholeLTXModel()
	ltx.pixels, ltx.height, ltx.frames = 1280, 704, 121
	two := simulatedPC{rtx3090, rtx3090}
	return []videoHousehold{
		{name: "two", title: "WAN 2.2 on two RTX 3090", model: wan, gpus: two, ram: videoRAM, minGain: 1.6},
		{name: "four", title: "WAN 2.2 on four RTX 3090", model: wan, gpus: append(two, two...), ram: videoRAM, minGain: 2.5},
		{
			name: "unequal", title: "WAN 2.2 on an RTX 3090 and a 3060", model: wan, gpus: simulatedPC{rtx3090, rtx3060},
			ram: videoRAM, minGain: 1.2,
		},
		{name: "32-gb", title: "WAN 2.2 on two RTX 3090 with 32 GB of RAM", model: wan, gpus: two, ram: householdRAM},
		{name: "slow-slot", title: "WAN 2.2 on two RTX 3090, one in a PCIe 3.0 x4 slot", model: wan, gpus: two, ram: videoRAM, hasSlowSlot: true},
		{name: "ltx-2", title: "LTX-2 on two RTX 3090", model: ltx, gpus: two, ram: videoRAM, minGain: 1.5},
	}
}

// videoSections returns a section for each household.
func videoSections() (all []harness.Section) {
	for _, setup := range videoHouseholds() {
		all = append(all, harness.Section{Name: "video-" + setup.name, Title: setup.title + ": one video at a time", Run: setup.measure})
	}
	return all
}

// buildPrompt returns video i. With steps other than 0, it has so many.
func (setup videoHousehold) buildPrompt(i, steps int) comfyui.Graph {
	return newTemplate(household.PromptWriter{}, setup.model, templateEdits{seed: i, text: i, steps: steps}).Graph
}

// listBusRates returns the MB/s between the RAM and each GPU.
func (setup videoHousehold) listBusRates() string {
	rates := make([]string, len(setup.gpus))
	for i := range rates {
		rates[i] = fmt.Sprint(pcie4x8)
	}
	if setup.hasSlowSlot {
		rates[len(rates)-1] = fmt.Sprint(pcie3x4)
	}
	return strings.Join(rates, ",")
}

func (setup videoHousehold) measure(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	begin := time.Now()
	files, err := provideSparseFiles(ctx, o, setup.model.files())
	if err != nil {
		return err
	}
	alone, err := setup.readAlone(ctx, o, files)
	if err != nil {
		return fmt.Errorf("ComfyUI alone: %w", err)
	}
	r.Note("after %.0f s: ComfyUI alone takes %.1f s", time.Since(begin).Seconds(), alone.Seconds)
	h, err := startHome(ctx, o, "video-"+setup.name, files)
	defer func() { err = errors.Join(err, h.close()) }()
	if err != nil {
		return err
	}
	h.memory[0] = scaledMemory{ram: setup.ram, isRAMSimulated: true}
	h.gpuSettings = []string{"copy_mbps=" + setup.listBusRates()}
	if err := h.startWithFiles(ctx, []simulatedPC{setup.gpus}, setup.model.files()); err != nil {
		return err
	}
	var videos []videoTimes
	var last routeResult
	for i := range videoCount {
		h.awaitIdle(ctx)
		if last, err = h.runSingles(ctx, []comfyui.Graph{setup.buildPrompt(1+i, 0)}); err != nil {
			return fmt.Errorf("video %d: %w", 1+i, err)
		}
		videos = append(videos, videoTimes{last.seconds[0], last.stepSeconds})
		r.Note("after %.0f s: video %d took %.1f s; %s", time.Since(begin).Seconds(), 1+i, last.seconds[0], last.describe())
	}
	setup.report(r, alone, videos, last)
	return nil
}

// report prints the gain of the last video. last has that video's counters.
func (setup videoHousehold) report(r *harness.Report, alone videoTimes, videos []videoTimes, last routeResult) {
	timed := videos[len(videos)-1]
	r.Figure(setup.title+": gain", alone.Seconds/timed.Seconds, harness.Target{Want: setup.minGain},
		"alone %.1f s, distorch %.1f s; the first two videos %.1f s and %.1f s; route %s",
		alone.Seconds, timed.Seconds, videos[0].Seconds, videos[1].Seconds, last.route.Route)
	r.Ratio(setup.title+": gain of a step", alone.StepSeconds/timed.StepSeconds, "alone %.2f s, distorch %.2f s", alone.StepSeconds, timed.StepSeconds)
}

// readAlone returns the times of a video in a ComfyUI that has loaded its models. The cache keeps them.
func (setup videoHousehold) readAlone(ctx context.Context, o *harness.Options, files string) (times videoTimes, err error) {
	gpu := setup.gpus[0]
	name := nameBaseline(gpu, o.Packs, setup.buildPrompt(1, 0))
	err = cacheBaseline(o, name, &times, func() error {
		plain := plainSetup{gpus: simulatedPC{gpu}, files: setup.model.files(), standIn: standInSettings{RAM: videoRAM}}
		return withPlainComfyUIs(ctx, o, plain, files, func(servers []*comfyui.Server) error {
			const stepsOfPair = 2 // Each model is loaded and traced.
			if _, err := pressRun(ctx, servers[0], setup.buildPrompt(0, stepsOfPair)); err != nil {
				return err
			}
			timeline, err := pressRun(ctx, servers[0], setup.buildPrompt(1, 0))
			times = videoTimes{timeline.Seconds(), timeline.LastStep.Seconds()}
			return err
		})
	})
	return times, err
}
