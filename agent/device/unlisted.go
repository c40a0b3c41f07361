// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"os"
	"runtime"
	"strings"
)

// unlisted returns the reason why this machine may have a GPU that only PyTorch can list, or "".
func (d *discovery) unlisted() string {
	if _, err := os.Stat(d.path("dev/dxg")); err == nil { // Microsoft's paravirtual driver
		return "under WSL, only PyTorch can list the GPUs"
	}
	if strings.Contains(d.text("proc/device-tree/compatible"), "nvidia,tegra") {
		return "a Jetson's GPU is not on the PCI bus"
	}
	if d.graphics {
		return "the processor has integrated Intel graphics"
	}
	switch {
	case d.Root != "": // the files describe another machine, so runtime.GOOS does not apply
	case runtime.GOOS == "darwin":
		return "on macOS, only PyTorch can list the GPU"
	case runtime.GOOS == "windows":
		return "on Windows, only PyTorch can list AMD and Intel GPUs"
	}
	return ""
}
