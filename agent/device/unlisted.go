// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"os"
	"runtime"
	"strings"
)

// unlisted is why this machine may have a card that none of the sources tells
// of, but PyTorch does; "" where nothing speaks for it.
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
	case d.Root != "": // of another machine, whose files are all that is known
	case runtime.GOOS == "darwin":
		return "on macOS, only PyTorch can list the GPU"
	case runtime.GOOS == "windows":
		return "on Windows, only PyTorch can list AMD and Intel GPUs"
	}
	return ""
}
