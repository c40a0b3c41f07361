// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"context"
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/distorch/distorch/model/tensor"
)

func ram() (Memory, error) {
	n, err := unix.SysctlUint64("hw.memsize")
	if err != nil {
		return Memory{}, fmt.Errorf("read this machine's memory: %w", err)
	}
	m := Memory{Total: tensor.Bytes(n), Available: tensor.Bytes(n)}
	ctx, cancel := context.WithTimeout(context.Background(), driverTimeout)
	defer cancel()
	// Querying the kernel directly needs its libraries, and therefore cgo.
	out, err := run(ctx, "/usr/bin/vm_stat")
	if err != nil {
		return m, nil //nolint:nilerr // the total is still known
	}
	if used, err := parseVMStat(string(out)); err == nil {
		m.Available = max(m.Total-used, 0)
	}
	return m, nil
}

func peakResident() tensor.Bytes { return 0 }

func cpuModel() string {
	s, err := unix.Sysctl("machdep.cpu.brand_string")
	if err != nil {
		return ""
	}
	return s
}

func cpuStepping() string {
	n, err := unix.SysctlUint32("hw.cpufamily")
	if err != nil {
		return ""
	}
	return fmt.Sprintf("family %x", n)
}
