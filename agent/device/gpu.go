// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"cmp"
	"strings"

	"github.com/distorch/distorch/model/tensor"
)

// GPU vendors.
const (
	NVIDIA = "nvidia"
	AMD    = "amd"
	Intel  = "intel"
)

// Sources of information about a GPU.
const (
	SourceSysfs = "sysfs"
	SourceProc  = "proc" // /proc/driver/nvidia
	SourceNVML  = "nvml"
	SourceSMI   = "nvidia-smi"
)

// Compute modes of an NVIDIA GPU (nvmlComputeMode_t).
const (
	ModeDefault          = "default"
	ModeExclusiveProcess = "exclusive_process"
	ModeExclusiveThread  = "exclusive_thread"
	ModeProhibited       = "prohibited"
)

// GPU describes one GPU of this machine. Unknown values are zero, except that NUMA and Minor are -1.
type GPU struct {
	Vendor       string       `json:"vendor"`
	Model        string       `json:"model"`
	PCI          string       `json:"pci,omitempty"`    // 0000:65:00.0
	PCIID        string       `json:"pci_id,omitempty"` // 10de:2204
	UUID         string       `json:"uuid,omitempty"`   // as the vendor's tools print it; NVIDIA's starts with GPU-
	Driver       string       `json:"driver,omitempty"` // the kernel driver that is bound to the GPU
	Sources      []string     `json:"sources"`
	Architecture string       `json:"architecture,omitempty"` // sm_86, gfx1100
	MemoryTotal  tensor.Bytes `json:"memory_total_bytes,omitempty"`
	MemoryUsed   tensor.Bytes `json:"memory_used_bytes,omitempty"`
	MemoryFree   tensor.Bytes `json:"memory_free_bytes,omitempty"`
	PCIe         PCIe         `json:"pcie,omitzero"`
	NUMA         int          `json:"numa"`
	Minor        int          `json:"minor"`            // the N in /dev/nvidiaN
	Render       string       `json:"render,omitempty"` // /dev/dri/renderD128
	Integrated   bool         `json:"integrated,omitempty"`
	Excluded     bool         `json:"excluded,omitempty"` // excluded in the driver's options
	MIG          MIG          `json:"mig,omitzero"`
	ComputeMode  string       `json:"compute_mode,omitempty"`
	Processes    []Process    `json:"processes,omitempty"`
	NVLinks      []NVLink     `json:"nvlinks,omitempty"`
	Peers        []Peer       `json:"peers,omitempty"`
	Listed       bool         `json:"listed"`            // NVML or nvidia-smi lists it
	Display      bool         `json:"display,omitempty"` // it drives a display
	Fault        Fault        `json:"fault,omitempty"`   // FaultLost or FaultReset
}

// addPeer adds a connection, unless the driver reports nothing about it.
func (g *GPU) addPeer(p Peer) {
	if p.Path != "" || p.Copy {
		g.Peers = append(g.Peers, p)
	}
}

// PCIe is the current and the maximum state of a GPU's link. An idle GPU lowers its generation, but
// never its width.
type PCIe struct {
	Generation    int `json:"generation,omitempty"`
	Width         int `json:"width,omitempty"`
	MaxGeneration int `json:"max_generation,omitempty"`
	MaxWidth      int `json:"max_width,omitempty"`
}

// MIG describes how a GPU is partitioned into instances (NVIDIA Multi-Instance GPU).
type MIG struct {
	Enabled   bool          `json:"enabled,omitempty"`
	Instances []MIGInstance `json:"instances,omitempty"`
}

// MIGInstance is a partition of a GPU that CUDA sees as a device.
type MIGInstance struct {
	UUID        string       `json:"uuid"`
	Model       string       `json:"model,omitempty"`
	MemoryTotal tensor.Bytes `json:"memory_total_bytes,omitempty"`
}

// Process is a process that holds GPU memory.
type Process struct {
	PID      int          `json:"pid"` // in the host's PID namespace, not a container's
	Name     string       `json:"name,omitempty"`
	Memory   tensor.Bytes `json:"memory_bytes,omitempty"` // 0 if the driver does not report it
	Own      bool         `json:"own,omitempty"`          // a distorch agent or one of its descendants
	Graphics bool         `json:"graphics,omitempty"`     // it has a graphics context, as a desktop or a game does
}

// NVLink is one active link of a GPU.
type NVLink struct {
	Link    int    `json:"link"`
	Version int    `json:"version,omitempty"` // only NVML reports it
	Remote  string `json:"remote,omitempty"`  // PCI address of the other end
}

// Peer describes the connection from one GPU to another.
type Peer struct {
	PCI string `json:"pci"`
	// Path is the topology level that connects the two GPUs: internal, single switch, multiple
	// switches, host bridge, node or system (nvmlGpuTopologyLevel_t).
	Path string `json:"path"`
	// Copy is true if the GPUs can read each other's memory (peer-to-peer access).
	Copy bool `json:"copy"`
}

// Values of Peer.Path, nearest first.
const (
	pathInternal         = "internal"
	pathSingleSwitch     = "single switch"
	pathMultipleSwitches = "multiple switches"
	pathHostBridge       = "host bridge"
	pathNode             = "node"
	pathSystem           = "system"
)

// Fault is the reason why NVIDIA's driver, or one of its GPUs, cannot be queried.
type Fault string

// Values of Fault.
const (
	FaultNone       Fault = ""
	FaultNoLibrary  Fault = "no library"        // libnvidia-ml.so.1 is not found
	FaultNoDriver   Fault = "driver not loaded" // the kernel module
	FaultMismatch   Fault = "driver and library differ"
	FaultPermission Fault = "no permission"
	FaultSilent     Fault = "no answer in time"
	FaultOther      Fault = "other"
	FaultLost       Fault = "lost"           // the driver cannot open one GPU, which may have fallen off the bus
	FaultReset      Fault = "reset required" // one GPU cannot be used until it is reset
)

// Driver describes the installed NVIDIA driver.
type Driver struct {
	Kernel  string `json:"kernel,omitempty"`  // version of the loaded kernel module
	Version string `json:"version,omitempty"` // as reported by NVML or nvidia-smi
	CUDA    string `json:"cuda,omitempty"`    // the newest supported CUDA version, such as 12.8
	Library string `json:"library,omitempty"` // path of libcuda.so.1, if it is in a usual folder
	SMI     string `json:"nvidia_smi,omitempty"`
	Fault   Fault  `json:"fault,omitempty"`
	Detail  string `json:"detail,omitempty"` // the driver's message for Fault
}

// Problem describes a driver that lists no GPU, with its own message if it has one.
func (d Driver) Problem() string {
	if d.Fault == FaultNone {
		return "NVIDIA's driver is installed, but it lists no GPU"
	}
	return "NVIDIA's driver does not answer: " + strings.TrimSuffix(cmp.Or(d.Detail, string(d.Fault)), ".")
}

// Node is a device file in /dev that a program needs to use a GPU.
type Node struct {
	Path  string `json:"path"`
	State string `json:"state"`
}

// States of a Node.
const (
	NodeReady   = "ready"
	NodeMissing = "missing"
	NodeDenied  = "denied" // this user may not read and write it
)

// Source is the result of querying one source of information about GPUs.
type Source struct {
	Name  string `json:"name"`
	Cards int    `json:"cards"`
	Error string `json:"error,omitempty"` // why the query failed
}

// Inventory is the result of Discover. Finding no GPU is not an error, because the machine can
// compute on its CPU.
type Inventory struct {
	GPUs    []GPU    `json:"gpus"` // sorted by PCI address
	NVIDIA  Driver   `json:"nvidia,omitzero"`
	Nodes   []Node   `json:"nodes,omitempty"`
	Sources []Source `json:"sources,omitempty"`
	// Unlisted is the reason why there may be a GPU that only PyTorch sees, or "".
	Unlisted string `json:"unlisted,omitempty"`
}

// MayHideGPUs reports whether NVIDIA's driver is installed, but neither it nor the PCI bus lists a GPU.
// That is how a broken driver appears on Windows and in WSL, where it is the only source.
func (inv Inventory) MayHideGPUs() bool {
	return len(inv.Of(NVIDIA)) == 0 && (inv.NVIDIA.Fault != FaultNone || inv.NVIDIA.SMI != "" || inv.NVIDIA.Version != "")
}

// Node returns the state of a device file, or "" if the file was not checked.
func (inv Inventory) Node(path string) string {
	for _, n := range inv.Nodes {
		if n.Path == path {
			return n.State
		}
	}
	return ""
}

// Of returns the GPUs of one vendor.
func (inv Inventory) Of(vendor string) []GPU {
	var out []GPU
	for _, g := range inv.GPUs {
		if g.Vendor == vendor {
			out = append(out, g)
		}
	}
	return out
}
