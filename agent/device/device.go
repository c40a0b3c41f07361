// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package device detects a machine's hardware: the CPU, the RAM within the limits of the control
// group, and NVIDIA, AMD and Intel GPUs.
//
// GPUs are found on the PCI bus, even without a driver. Details of NVIDIA GPUs come from NVML,
// which needs cgo and Linux, or else from nvidia-smi. Results are joined by PCI address or UUID,
// never by index, because CUDA, NVML and the bus number GPUs differently.
//
// The agent imports this package. It is the only package that may use GPU vendor libraries. Of
// distorch it imports only model/tensor.
package device

import (
	"github.com/distorch/distorch/model/tensor"
)

// Memory is a machine's RAM as this process may use it.
type Memory struct {
	Total     tensor.Bytes // of the machine, or the control group's limit where that is lower
	Available tensor.Bytes // without making the system swap, at this moment
	// Uncommittable is free RAM beyond Available, which Windows cannot allocate because its page file is too small.
	Uncommittable tensor.Bytes
}

// RAM reads the machine's memory and the control group's limit.
func RAM() (Memory, error) { return ram() }

// PeakResident is the most memory that this process has had resident; 0 where
// the system does not tell.
func PeakResident() tensor.Bytes { return peakResident() }

// CPUModel is what the vendor calls the processor; "" where the system does
// not tell.
func CPUModel() string { return cpuModel() }

// CPUStepping tells processors of one name apart: the stepping and the
// microcode that runs, which changes speed too; "" where the system does not
// tell.
func CPUStepping() string { return cpuStepping() }
