// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"fmt"
	"strings"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/pytorch"
	"github.com/distorch/distorch/model/tensor"
)

// These are the specifications of the simulated RTX 3060. Rates are per second.
const (
	eveningGPUBytes   = 12 << 30
	eveningBusRate    = 25e9 // bytes from RAM
	eveningFLOPRate   = 21e12
	eveningMemoryRate = 320e9 // bytes
)

// simulatedGPU is a GPU that the stand-in knows by this name.
type simulatedGPU string

const (
	rtx3060 simulatedGPU = "rtx3060"
	rtx3090 simulatedGPU = "rtx3090"
	rtx4090 simulatedGPU = "rtx4090"

	rtx4060Laptop simulatedGPU = "rtx4060-laptop"
)

// speedPercent returns the GPU's speed relative to an RTX 3060. An RTX 4090 then needs 130 ms for a step of SDXL.
// It is 6.5 times as fast as the laptop's GPU. Their published peak rates differ by a factor of 7.1.
func (g simulatedGPU) speedPercent() int {
	return map[simulatedGPU]int{rtx3060: 100, rtx3090: 260, rtx4090: 490, rtx4060Laptop: 75}[g]
}

// simulatedPC lists the GPUs of one PC.
type simulatedPC []simulatedGPU

// scaledMemory is the memory of a PC that has less than its hardware. A field that is 0 sets no limit.
type scaledMemory struct {
	gpuMiB int
	ram    tensor.Bytes
	// isRAMSimulated lets the agent see ram as the PC's, even beyond this machine's. Sparse weights need little of it.
	isRAMSimulated bool
}

// create writes the PC's stand-in into dir, and returns the environment of its agent. With a gpuMiB of 0, each GPU has
// its published memory. settings override those of the stand-in.
func (pc simulatedPC) create(ctx context.Context, o *harness.Options, dir string, gpuMiB int, settings ...string) ([]string, error) {
	var profile, speeds []string
	for _, gpu := range pc {
		profile = append(profile, string(gpu))
		speeds = append(speeds, fmt.Sprint(gpu.speedPercent()))
	}
	profile = append(profile, "sparse=1", "speed_percent="+strings.Join(speeds, ","),
		fmt.Sprint("mflops=", int(eveningFLOPRate/1e6)),
		fmt.Sprint("memory_mbps=", int(eveningMemoryRate/1e6)),
		fmt.Sprint("copy_mbps=", int(eveningBusRate/1e6)))
	if gpuMiB > 0 {
		profile = append(profile, fmt.Sprint("memory_mib=", gpuMiB))
	}
	return pytorch.CreateStandIn(ctx, o, dir, append(profile, settings...)...)
}
