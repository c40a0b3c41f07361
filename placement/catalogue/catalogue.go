// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package catalogue holds the published specifications of common GPUs and CPUs, and derives planning rates from
// them.
//
// No real workload reaches a published peak. A planning rate is therefore the peak times a fraction, which is
// given with its reason for each [Tier] of devices. Forecasts based on these rates carry
// [placement.SourcePublished] and [Spread].
//
// The cluster file reader and the command line import it. It is pure: it must not import os, net, context,
// sync, a logger or a clock.
package catalogue

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/distorch/distorch/placement"
)

// Spread is the relative uncertainty of rates that are derived from published specifications.
const Spread = 0.25

// The fractions of published rates that all devices reach.
const (
	// PCIe is for copies from the host. The author of ComfyUI-MultiGPU measured 27.2 GB/s on 4.0 x16 (31.5 GB/s)
	// and 6.8 GB/s on 3.0 x8 (7.88 GB/s), which is 0.86 of the line rate.
	PCIe = 0.85
	// PeerPCIe is for copies between two devices of one host through the root complex. The same author measured
	// 4.4 of 7.88 GB/s and 2.1 of 3.94 GB/s, which is 0.55.
	PeerPCIe = 0.55
	// Fabric is for NVLink and similar links. The same author measured 50.8 of 56.25 GB/s.
	Fabric = 0.90
	// GPUMemory and CPUMemory are for a kernel that only copies memory.
	GPUMemory = 0.85
	CPUMemory = 0.80
	// expansionTraffic is the memory traffic of a CPU's dequantisation per output byte. It takes one pass.
	expansionTraffic = 1.5
)

// Tier is a class of devices that reach similar fractions of their peak rates.
type Tier string

// The tiers.
const (
	Desktop    Tier = "desktop"    // GeForce
	Full       Tier = "full"       // workstation and server GPUs
	Limited    Tier = "limited"    // server GPUs that are limited to 75 W
	OtherGPU   Tier = "other-gpu"  // AMD, Intel
	Processor  Tier = "processor"  // CPUs
	Integrated Tier = "integrated" // a GPU that shares the host's memory
)

// Fraction has the fractions of its peak rate that a tier reaches.
type Fraction struct {
	Tier              Tier
	Linear, Attention float64
	Reason            string
}

// Fractions returns the fractions of all tiers.
func Fractions() []Fraction {
	return []Fraction{
		{Desktop, 1.00, 0.90, "tensor cores run at half rate when they accumulate in float32, so memory keeps up with them, and the GPUs exceed their rated clock; f32 has the fractions of the next tier"},
		{Full, 0.65, 0.40, "large products are limited by power and shared memory; libraries reach 0.6 to 0.7 at transformer sizes, and less in attention"},
		{Limited, 0.40, 0.25, "a 75 W card cannot sustain the clock that the peak assumes"},
		{OtherGPU, 0.45, 0.25, "libraries reach less of the peak than on NVIDIA's devices"},
		{Processor, 0.70, 0.35, "all cores at the base clock with busy vector units; attention has more work besides products"},
		{Integrated, 0.70, 0.40, "no separate memory to wait for, and few products are large enough"},
	}
}

// Peak is a published dense rate: without sparsity, with sums in float32.
type Peak struct {
	DType placement.DType `json:"dtype"`
	FLOPs float64         `json:"flops_per_second"`
}

// Entry is a device with its published specifications.
type Entry struct {
	Name            string               `json:"name"`
	Aliases         []string             `json:"aliases,omitempty"`
	Title           string               `json:"title"` // the vendor's name for it
	Kind            placement.DeviceKind `json:"kind"`
	Tier            Tier                 `json:"tier"`
	Memory          placement.Bytes      `json:"memory_bytes"` // 0 for a CPU, which uses the host's memory
	MemoryBandwidth float64              `json:"memory_bytes_per_second"`
	Peaks           []Peak               `json:"peaks"`
	PCIe            Slot                 `json:"pcie"`
	Fabric          float64              `json:"fabric_bytes_per_second,omitempty"` // from one device to another, in one direction; 0 if it has no fabric
	Source          string               `json:"source"`
	Note            string               `json:"note,omitempty"`
	// Architecture, such as "ampere", decides which kernels a GPU has. If it is empty, there are no fused kernels.
	Architecture string `json:"architecture,omitempty"`
}

// Slot is a PCI Express connection. The zero value means none.
type Slot struct {
	Generation int `json:"generation,omitempty"`
	Lanes      int `json:"lanes,omitempty"`
}

// BytesPerSecond returns the line rate in one direction. A lane has 8, 16 or 32 GT/s, with 128b/130b encoding.
func (s Slot) BytesPerSecond() float64 {
	if s.Generation < 3 {
		return 0
	}
	return float64(int64(1)<<(s.Generation-3)) * 8e9 * 128 / 130 / 8 * float64(s.Lanes)
}

// String returns a text such as "4.0 x16".
func (s Slot) String() string {
	if s.Generation == 0 {
		return ""
	}
	return fmt.Sprintf("%d.0 x%d", s.Generation, s.Lanes)
}

// UnknownDeviceError reports a name that is not in the catalogue.
type UnknownDeviceError struct {
	Name, Nearest string
}

func (e *UnknownDeviceError) Error() string {
	if e.Nearest != "" {
		return fmt.Sprintf("the catalogue has no device %q; did you mean %s?", e.Name, e.Nearest)
	}
	return fmt.Sprintf("the catalogue has no device %q; `distorch devices` lists those it has, and docs/reference/devices.md shows how to describe another", e.Name)
}

// fold makes spellings of one name equal: "RTX 4090", "rtx_4090", "rtx4090".
func fold(name string) string {
	return strings.NewReplacer(" ", "", "-", "", "_", "").Replace(strings.ToLower(name))
}

// short removes the vendor and series from a folded name. It returns "3090" for "NVIDIA GeForce RTX 3090",
// "GeForce RTX 3090" and "rtx3090".
func short(folded string) string {
	for _, word := range []string{"nvidia", "amd", "intel", "apple", "geforce", "radeon", "instinct", "rtx", "gtx", "rx"} {
		folded = strings.TrimPrefix(folded, word)
	}
	return folded
}

// shortSuper matches the end of a folded name that abbreviates SUPER, as rtx4070s and 4070tis do.
var shortSuper = regexp.MustCompile(`(\d{4}(?:ti)?)s$`)

// Lookup finds a device by its name, an alias, or the name that its vendor and nvidia-smi use. It ignores case,
// spaces and hyphens. The error is an *[UnknownDeviceError].
func Lookup(name string) (Entry, error) {
	want := shortSuper.ReplaceAllString(fold(name), "${1}super")
	for _, e := range Entries() {
		for _, known := range append([]string{e.Name}, e.Aliases...) {
			if fold(known) == want {
				return e, nil
			}
		}
	}
	for _, e := range Entries() {
		for _, known := range append([]string{e.Name, e.Title}, e.Aliases...) {
			if short(fold(known)) == short(want) {
				return e, nil
			}
		}
	}
	for _, e := range Entries() { // with the memory size, such as rtx5060ti-16gb
		if short(fold(fmt.Sprintf("%s%dgb", e.Name, e.Memory/gib))) == short(want) {
			return e, nil
		}
	}
	return Entry{}, &UnknownDeviceError{Name: name, Nearest: suggestName(name)}
}

func (t Tier) fraction() Fraction {
	for _, f := range Fractions() {
		if f.Tier == t {
			return f
		}
	}
	return Fraction{}
}

// Device returns the device with planning rates that are derived from its specifications. All of its memory is
// allocatable, so the caller must set the reserve.
func (e Entry) Device(id string) placement.Device { return e.DeviceWith(id, e.generation().attention) }

// DeviceWith is [Entry.Device] for a GPU that uses this back end for the reference attention.
func (e Entry) DeviceWith(id string, attention Attention) placement.Device {
	d := placement.Device{
		ID: id, Kind: e.Kind, Model: e.Title, Allocatable: e.Memory,
		Source: placement.SourcePublished, Spread: Spread,
	}
	if e.Kind == placement.KindCPU {
		d.Memory = e.MemoryBandwidth * CPUMemory
		d.DequantiseRate = d.Memory / expansionTraffic
	} else {
		d.Memory = e.MemoryBandwidth * GPUMemory / unfusedTraffic
		d.Dequantise = DequantiseRates(e.MemoryBandwidth * GPUMemory)
		d.DequantiseRate = d.Dequantise.FP8
		e.setKernelRates(&d)
		d.HostToDevice = e.PCIe.BytesPerSecond() * PCIe
		d.Peer = e.PCIe.BytesPerSecond() * PeerPCIe
	}
	if e.Fabric > 0 {
		d.Peer = e.Fabric * Fabric
	}
	for _, p := range e.Peaks {
		d.Rates = append(d.Rates, e.rate(p, attention))
	}
	return d
}
