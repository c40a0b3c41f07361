// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/report"
)

const (
	// queuePrompts is the length of the queue that a comparison forecasts.
	queuePrompts = 200
	// maxWorkers is the number of queued prompts that the node pack considers at once.
	maxWorkers = 32
)

// worker is a GPU that computes whole prompts of a queue with ComfyUI's own code and the whole model.
type worker struct {
	device        Device
	promptSeconds float64 // with encoding, decoding and the evictions between them
}

// listWorkers returns a worker for each usable GPU other than own that can hold the diffusion model with its node's
// RAM, the fastest first. gpus has the time of ComfyUI's step on each GPU. The GPUs of a node divide its RAM.
func (c Cluster) listWorkers(tables map[Role]placement.Model, steps int, gpus []report.ComfyUIAlone, usable []Device, own Device) (workers []worker) {
	perNode := map[string]placement.Bytes{}
	for _, d := range usable {
		perNode[d.Node]++
	}
	for _, gpu := range gpus {
		device := Device{gpu.NodeName, gpu.Device}
		if device == own || !slices.Contains(usable, device) {
			continue
		}
		comfyUI := c.comfyUI(tables, steps, &gpu)
		if comfyUI.Parts == nil || c.Stored.Weights() > comfyUI.GPU.Allocatable+comfyUI.Node.RAM {
			continue
		}
		comfyUI.Node.RAM /= perNode[device.Node]
		workers = append(workers, worker{device, comfyUI.layout().ImageSeconds})
	}
	slices.SortStableFunc(workers, func(a, b worker) int { return cmp.Compare(a.promptSeconds, b.promptSeconds) })
	return workers[:min(len(workers), maxWorkers)]
}

// forecastQueue returns the seconds per prompt of a long queue, and the GPUs that get a prompt. The workers have their
// models loaded, and send each result during their next job. workers must not be empty.
func forecastQueue(workers []worker) (seconds float64, devices []Device) {
	var jobSeconds []float64
	for _, w := range workers {
		jobSeconds = append(jobSeconds, w.promptSeconds)
	}
	ends, counts := schedule(jobSeconds, queuePrompts)
	for i, w := range workers {
		if counts[i] > 0 {
			devices = append(devices, w.device)
		}
	}
	return slices.Max(ends) / queuePrompts, devices
}
