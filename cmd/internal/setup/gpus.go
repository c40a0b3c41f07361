// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"cmp"
	"context"
	"slices"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/engine/torch"
)

// ListGPUs returns the UUIDs of this PC's discrete GPUs, or the names of those without one. source is device.NVIDIA
// for the GPUs that NVIDIA's driver lists, which no variable hides. Any other source is a Python whose PyTorch is
// asked, because only PyTorch lists the other makers' GPUs on every system.
func ListGPUs(ctx context.Context, source string) (gpus []string, _ error) {
	if source == device.NVIDIA {
		for _, gpu := range device.Discover(ctx, device.Options{Brief: true}).Of(device.NVIDIA) {
			if gpu.Listed && gpu.UUID != "" {
				gpus = append(gpus, gpu.UUID)
			}
		}
		return gpus, nil
	}
	engine, info, err := torch.First(ctx, torch.Search{Python: source}, torch.Config{})
	if err != nil {
		return nil, err
	}
	for _, d := range info.Devices {
		if d.Kind != "cpu" && !d.IsIntegrated {
			gpus = append(gpus, cmp.Or(d.UUID, string(d.ID)))
		}
	}
	return gpus, engine.Close()
}

// addTorchGPUs adds the AMD and Intel GPUs that the agent's PyTorch uses to an inventory without a discrete GPU. The
// PCI bus omits them on Windows and WSL, and if they are integrated. A ComfyUI for the CPU could not run their jobs.
func addTorchGPUs(inventory device.Inventory, listDevices func() []diagnose.TorchDevice) device.Inventory {
	if slices.ContainsFunc(inventory.GPUs, func(g device.GPU) bool { return !g.Integrated }) {
		return inventory
	}
	for _, d := range listDevices() {
		if vendor := map[string]string{"rocm": device.AMD, "xpu": device.Intel}[d.Kind]; vendor != "" {
			inventory.GPUs = append(inventory.GPUs, device.GPU{Vendor: vendor, Model: d.Model})
		}
	}
	return inventory
}
