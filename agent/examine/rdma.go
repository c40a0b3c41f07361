// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package examine

import (
	"path/filepath"
	"strings"

	"github.com/distorch/distorch/agent/diagnose"
)

// rdma returns the RDMA devices that have an active port, from Linux's sysfs
// (Documentation/ABI/stable/sysfs-class-infiniband).
func rdma(cfg Config) diagnose.RDMA {
	out := diagnose.RDMA{Clear: cfg.Clear}
	ports, _ := filepath.Glob(filepath.Join(cfg.Root+"/", "sys/class/infiniband/*/ports/*/state")) // the pattern is valid
	for _, port := range ports {
		device := filepath.Base(filepath.Dir(filepath.Dir(filepath.Dir(port))))
		state, err := read(port)
		if n := len(out.Devices); err == nil && strings.Contains(string(state), "ACTIVE") && (n == 0 || out.Devices[n-1] != device) {
			out.Devices = append(out.Devices, device)
		}
	}
	if len(out.Devices) == 0 || cfg.UCX == nil {
		return out
	}
	version, err := cfg.UCX()
	out.UCX = version
	if err != nil {
		out.Error = err.Error()
	}
	return out
}
