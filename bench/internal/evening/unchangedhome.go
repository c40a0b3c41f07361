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
	"strconv"
	"strings"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/model/tensor"
)

const (
	localStandInNodes = "comfyui/tests/bench_evening_local.py"
	// calibrationFile is the model file with which an agent measures its disk.
	calibrationFile modelFile = "vae/ae"
)

// addCustomNodes gives ComfyUI the first GPU of the first PC.
func (h *eveningHome) addCustomNodes() error {
	settings := h.standIn
	settings.RAM = h.memory[0].ram
	return installStandIn(h.options, h.inComfyUI(""), h.gpuFolder(pcName(0)), 0, settings)
}

// loadingCosts are the prices of loading for ComfyUI and its children. With the zero value, loading is free.
type loadingCosts struct {
	DiskRate    float64 `json:"disk_rate"`    // bytes per second
	LoRASeconds float64 `json:"lora_seconds"` // for merging LoRAs into a diffusion model
}

// standInSettings are the optional settings of localStandInNodes.
type standInSettings struct {
	loadingCosts
	RAM            tensor.Bytes `json:"ram_bytes"`       // With 0, ComfyUI sees this machine's RAM.
	SplitsGuidance bool         `json:"splits_guidance"` // MultiGPU CFG Split finds the PC's next GPU.
	KernelSpeedup  float64      `json:"kernel_speedup"`  // It multiplies the FLOP/s of diffusion models. 0 is none.
	// FileCache is the file with the state of the simulated file cache. With "", the sizes of VRAM and RAM limit no weights.
	FileCache string `json:"file_cache"`
}

// installStandIn makes the ComfyUI in base compute on one GPU of the simulated PC in gpuFolder. It also installs the
// node packs in the folder -packs.
func installStandIn(o *harness.Options, base, gpuFolder string, gpu int, optional standInSettings) error {
	cache, err := locateCache(o)
	if err != nil {
		return err
	}
	settings, err := json.Marshal(struct {
		standInSettings
		PC     string `json:"pc"`
		GPU    int    `json:"gpu"`
		Traces string `json:"traces"`
	}{optional, gpuFolder, gpu, filepath.Join(cache, "traces")})
	err = errors.Join(err, os.WriteFile(filepath.Join(base, "local-gpu.json"), settings, 0o600))
	targets := []string{localStandInNodes, grainNodes}
	if o.Packs != "" {
		packs, failed := listPacks(o.Packs)
		targets = append(append(targets, packs...), detectorNodes)
		err = errors.Join(err, failed)
	}
	return errors.Join(err, linkCustomNodes(base, targets...))
}

// listPacks returns the paths of a folder's subfolders, without hidden ones.
func listPacks(dir string) (packs []string, err error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, fmt.Errorf("-packs: %w", err)
	}
	for _, entry := range entries {
		pack := filepath.Join(dir, entry.Name())
		if info, err := os.Stat(pack); err == nil && info.IsDir() && !strings.HasPrefix(entry.Name(), ".") {
			packs = append(packs, pack)
		}
	}
	if len(packs) == 0 {
		return nil, fmt.Errorf("-packs: %s has no subfolder; give the folder that contains the node packs", dir)
	}
	return packs, nil
}

// startAlone ends the coordinator, removes distorch's node pack and starts ComfyUI.
func (h *eveningHome) startAlone(ctx context.Context, m eveningModel) error {
	if _, err := (simulatedPC{rtx3060}).create(ctx, h.options, h.gpuFolder(pcName(0)), 0); err != nil {
		return err
	}
	nodes := h.inComfyUI("custom_nodes")
	if err := errors.Join(h.Cluster.StopProcesses(), os.RemoveAll(nodes), os.Mkdir(nodes, 0o700), h.addCustomNodes(), h.linkFiles(m.files()...)); err != nil {
		return err
	}
	return h.launchComfyUI(ctx)
}

// startWithOtherPC starts both agents and ComfyUI, with the settings of a new setup. The second PC runs a guest.
func (h *eveningHome) startWithOtherPC(ctx context.Context, m eveningModel) error {
	h.hasGuests = true
	if err := errors.Join(h.addCustomNodes(), h.linkFiles(calibrationFile)); err != nil {
		return err
	}
	for range 2 {
		if err := h.addPC(ctx); err != nil {
			return err
		}
	}
	if err := h.connectComfyUI(ctx); err != nil {
		return err
	}
	if err := h.addModel(ctx, m); err != nil {
		return err
	}
	return h.storeNewSetup(ctx)
}

func (h *eveningHome) readLog() string {
	text, _ := os.ReadFile(h.inComfyUI("log.txt")) // it exists since the process was launched
	return string(text)
}

// unchangedCounters count a household's work.
type unchangedCounters struct {
	served       int // prompts that were sampled ahead
	loads        int // reads of a local model's file, and transfers of its weights to the GPU
	traces       int // calls that ComfyUI's stand-in had to trace, which takes real time
	traceSeconds float64
	forwards     int        // calls of ComfyUI's own diffusion models
	divided      int        // of these calls, those that were divided by tokens
	memoryErrors int        // out-of-memory errors of ComfyUI's own models
	localSeconds float64    // GPU time of ComfyUI's own models
	agentSeconds [2]float64 // GPU time, by PC
	comfyUI      float64    // CPU time, without the child

	dividedCPUSeconds float64 // of ComfyUI's thread during divided forwards, including its polling
}

func (c unchangedCounters) since(before unchangedCounters) unchangedCounters {
	return unchangedCounters{
		served:       c.served - before.served,
		loads:        c.loads - before.loads,
		traces:       c.traces - before.traces,
		traceSeconds: c.traceSeconds - before.traceSeconds,
		forwards:     c.forwards - before.forwards,
		divided:      c.divided - before.divided,
		memoryErrors: c.memoryErrors - before.memoryErrors,
		localSeconds: c.localSeconds - before.localSeconds,
		agentSeconds: [2]float64{c.agentSeconds[0] - before.agentSeconds[0], c.agentSeconds[1] - before.agentSeconds[1]},
		comfyUI:      c.comfyUI - before.comfyUI,

		dividedCPUSeconds: c.dividedCPUSeconds - before.dividedCPUSeconds,
	}
}

func (c unchangedCounters) describe() string {
	return fmt.Sprintf("%d served; %d local loads; GPU s: ComfyUI's models %.1f, agents %.1f + %.1f; ComfyUI's CPU %.1f s",
		c.served, c.loads, c.localSeconds, c.agentSeconds[0], c.agentSeconds[1], c.comfyUI) + describeTraces(c.traces)
}

// describeTraces returns a warning about the traces within a measurement, or "" if it had none.
func describeTraces(count int) string {
	if count == 0 {
		return ""
	}
	return fmt.Sprintf("; delayed by %d traces, which the next run finds in its cache", count)
}

// parseCounters reads ComfyUI's log, and that of the stand-in for its models.
func parseCounters(comfyLog, standInLog string) (c unchangedCounters) {
	c.served = strings.Count(comfyLog, "this prompt was sampled ahead on")
	for line := range strings.Lines(standInLog) {
		event, detail, _ := strings.Cut(strings.TrimSpace(line), " ")
		seconds, _ := strconv.ParseFloat(detail, 64) // Some events have no number.
		switch event {
		case "read", "load":
			c.loads++
		case "trace":
			c.traces++
			c.traceSeconds += seconds
		case "divided":
			c.divided++
			c.dividedCPUSeconds += seconds
		case "forward":
			c.forwards++
		case "out-of-memory":
			c.memoryErrors++
		case "call":
			c.localSeconds += seconds
		}
	}
	return c
}

func readStandInLog(base string) string {
	text, _ := os.ReadFile(filepath.Join(base, "local-gpu.txt")) // it is missing until the first load
	return string(text)
}

func (h *eveningHome) readCounters() unchangedCounters {
	c := parseCounters(h.readLog(), readStandInLog(h.inComfyUI("")))
	c.comfyUI, _ = splitCPUSeconds(h.Comfy.Process)
	for i, name := range h.Agents {
		c.agentSeconds[i], _ = h.readGPUSeconds(name)
	}
	return c
}

// digestLatestOutputs returns a digest of the pixels of each of the latest images. A video's digest covers its file.
func (h *eveningHome) digestLatestOutputs(count int) (digests []string, err error) {
	files, _ := filepath.Glob(h.inComfyUI("output/*_[0-9][0-9][0-9][0-9][0-9]_.*")) // the pattern is valid, and the result is sorted
	if len(files) < count {
		return nil, fmt.Errorf("ComfyUI's output folder has %d results instead of at least %d", len(files), count)
	}
	for _, file := range files[len(files)-count:] {
		read := os.ReadFile
		if filepath.Ext(file) == ".png" {
			read = comfyui.ReadOutput
		}
		data, err := read(file)
		if err != nil {
			return nil, err
		}
		digests = append(digests, fmt.Sprintf("%x", sha256.Sum256(data)))
	}
	return digests, nil
}
