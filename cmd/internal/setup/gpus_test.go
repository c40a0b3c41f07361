// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"slices"
	"testing"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/diagnose"
)

func TestOwnComfyUIIsForTheGPUThatOnlyPyTorchLists(t *testing.T) {
	for name, tc := range map[string]struct {
		onBus []device.GPU
		kind  string
		want  []string
	}{
		"Arc on Windows":     {nil, "xpu", []string{device.Intel}},
		"integrated Radeon":  {[]device.GPU{{Vendor: device.AMD, Integrated: true}}, "rocm", []string{device.AMD}},
		"no GPU":             {nil, "cpu", nil},
		"beside another GPU": {[]device.GPU{{Vendor: device.NVIDIA}}, "xpu", []string{device.NVIDIA}},
	} {
		list := func() []diagnose.TorchDevice { return []diagnose.TorchDevice{{Kind: tc.kind}} }
		var got []string
		for _, gpu := range addTorchGPUs(device.Inventory{GPUs: tc.onBus}, list).GPUs {
			if !gpu.Integrated {
				got = append(got, gpu.Vendor)
			}
		}
		if !slices.Equal(got, tc.want) {
			t.Errorf("%s: PyTorch is chosen for %v, want %v", name, got, tc.want)
		}
	}
}
