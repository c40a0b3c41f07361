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
	Total     tensor.Bytes // of the machine, or the control group's limit if that is lower
	Available tensor.Bytes // can be allocated now without making the system swap
	// Uncommittable is free RAM beyond Available, which Windows cannot allocate because its page file is too small.
	Uncommittable tensor.Bytes
	// Committable is the further memory that Windows can commit, which GPU memory needs too. It is 0 on other systems,
	// and at least 1 on Windows.
	Committable tensor.Bytes
}

// RAM reads the machine's memory and the control group's limit.
func RAM() (Memory, error) { return ram() }

// PeakResident returns the peak resident set size of this process, or 0 if the system does not report it.
func PeakResident() tensor.Bytes { return peakResident() }

// CPUModel returns the vendor's name for the processor, or "" if the system does not report it.
func CPUModel() string { return cpuModel() }

// CPUStepping returns the processor's stepping and microcode version, or "" if the system does not
// report them. They distinguish processors of the same name, and the microcode affects speed too.
func CPUStepping() string { return cpuStepping() }
