// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import "github.com/distorch/distorch/placement"

// The methods that change the output to make one image faster.
const (
	CodedState    = "coded_state"
	ParallelSteps = "parallel_steps"
)

// Approximation is the forecast for one whole image with a method that changes the output.
type Approximation struct {
	Method       string   `json:"method"`
	StateBits    int      `json:"state_bits,omitempty"`
	Devices      []Device `json:"devices"` // that compute the steps
	StepsSeconds float64  `json:"steps_seconds"`
	ImageSeconds float64  `json:"image_seconds"`
	Speedup      float64  `json:"speedup"` // over ComfyUI alone; 0 if that cannot run the workflow
	Keep         []Role   `json:"keep_in_comfyui"`

	Title   string `json:"title"`
	Text    string `json:"text"`    // the gain and its price
	Enable  string `json:"enable"`  // how to turn the method on
	Compare string `json:"compare"` // how to see the difference
}

// FastestDevices returns the n devices that compute the diffusion model fastest, and the sum of their forwards per second.
func (c Cluster) FastestDevices(n int) (devices []Device, rate float64) {
	devices = c.problem(nil, 1).Devices
	devices = devices[:min(n, len(devices))]
	for _, key := range devices {
		_, d, _ := find(c.Problem.Nodes, key)
		seconds, _ := d.ComputeSeconds(c.Problem.Model)
		rate += 1 / seconds
	}
	return devices, rate
}

// OnDevices returns a problem that may use only the given devices.
func OnDevices(p placement.Problem, devices []Device) placement.Problem {
	p.Nodes = restrict(p.Nodes, devices)
	return p
}
