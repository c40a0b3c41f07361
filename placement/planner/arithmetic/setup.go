// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arithmetic

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/placement"
)

// ReasonKernel is the reason of a node whose devices lack a forced kernel.
const ReasonKernel placement.ReasonKind = "kernel"

// Settings are a deployment's choices of arithmetic.
type Settings struct {
	Precision kernels.Precision
	Forced    kernels.Set // as kernels.ParseForced returns it
	Int8      bool        // int8 layers are multiplied by the rule of --compute int8
}

// Setup applies settings to devices that are described by their rates, as in a cluster file.
type Setup struct {
	Settings
	Work Work
	// InCodes is set if the block table counts no dequantisation, because its devices multiply the stored codes.
	InCodes bool
}

// choice returns the arithmetic of a device.
func (s Setup) choice(d placement.Device) linear.Choice {
	w := s.Work
	if s.Int8 {
		w.Model.Products = slices.DeleteFunc(slices.Clone(w.Model.Products), func(r kernels.Role) bool { return r == kernels.Int8 })
	}
	return linear.Choice{Int8: s.Int8, Kernels: w.choose(d, s.Precision, s.Forced)}
}

// ForcedForGroup returns the forced kernels with which all GPUs of the nodes run only the kernels that they have in
// common. It returns nil if they do so already.
func (s Setup) ForcedForGroup(nodes []placement.Node) kernels.Set {
	var sets []kernels.Set
	for _, n := range nodes {
		for _, d := range n.Devices {
			if isGPU(d) {
				sets = append(sets, s.choice(d).Kernels)
			}
		}
	}
	common, isSmaller := kernels.Intersect(sets)
	if !isSmaller {
		return nil
	}
	forced := kernels.Set{}
	maps.Copy(forced, s.Forced)
	for _, set := range sets {
		for role := range set {
			if common[role] == "" {
				forced[role] = kernels.UseReference
			}
		}
	}
	return forced
}

// Device returns a device with its rates and its numerics class for the settings. It fails if the device lacks a
// forced kernel.
func (s Setup) Device(d placement.Device) (placement.Device, error) {
	c := s.choice(d)
	for _, k := range c.Kernels.Kernels() {
		if d.KernelRates[string(k.Role)] == 0 {
			return d, fmt.Errorf("%s has no rate for kernel %v; remove it from --kernels, or give the rate under kernels in the cluster file", strings.TrimSpace(d.ID+" "+d.Model), k)
		}
	}
	out := s.Work.Apply(d, c)
	if len(c.Kernels) > 0 {
		out.Class = strings.Replace(d.NumericsClass(s.Work.DType, 1), "/"+string(s.Work.DType), "", 1) + kernels.Trials{}.ClassSuffix(c.Kernels)
	}
	if seconds := s.Work.dequantiseSeconds(c, func(f format) float64 { return dequantiseRate(d, c, f) }); s.InCodes && seconds > 0 {
		_, flops := s.Work.total() // a device that a change adds must dequantise, so its layers take that much longer
		for i := range out.Rates {
			out.Rates[i].Linear = 1 / (1/out.Rates[i].Linear + seconds/flops)
		}
	}
	return out, nil
}

// Nodes returns copies of the nodes whose devices have their rates for the settings. It leaves out the devices that
// lack a forced kernel, and rejects a node that has no other.
func (s Setup) Nodes(nodes []placement.Node) []placement.Node {
	nodes = slices.Clone(nodes)
	for i := range nodes {
		n := &nodes[i]
		var usable []placement.Device
		var lack error
		for _, d := range n.Devices {
			adapted, err := s.Device(d)
			if err == nil {
				usable = append(usable, adapted)
			} else if lack == nil || d.Kind == placement.KindGPU {
				lack = err
			}
		}
		if n.Devices = usable; len(usable) == 0 && lack != nil && n.Rejected.Kind == "" {
			n.Rejected = placement.Reason{Kind: ReasonKernel, Detail: lack.Error()}
		}
	}
	return nodes
}

// NeedsNoDequantising reports whether the work has quantised weights, and all devices that may compute multiply all of
// them in their stored codes.
func (s Setup) NeedsNoDequantising(nodes []placement.Node) bool {
	for _, n := range nodes {
		hasGPU := slices.ContainsFunc(n.Devices, isGPU)
		for _, d := range n.Devices {
			if (isGPU(d) || !hasGPU) && s.Work.dequantiseSeconds(s.choice(d), func(format) float64 { return 1 }) > 0 {
				return false
			}
		}
	}
	return s.Work.Model.Quantised
}

func isGPU(d placement.Device) bool { return d.Kind == placement.KindGPU }

// Table returns the block table to plan with, given that of the stored weights.
func (s Setup) Table(m placement.Model) placement.Model {
	if !s.InCodes {
		return m
	}
	m = withoutDequantising(m)
	if !s.Int8 && len(s.Work.temporaries) == len(m.Runs) {
		for i := range m.Runs {
			m.Runs[i].Block.Scratch += placement.Bytes(s.Work.temporaries[i] * m.Runs[i].Block.Linear)
		}
	}
	return m
}

// withoutDequantising returns a block table whose weights are used as they are stored.
func withoutDequantising(m placement.Model) placement.Model {
	m.Runs = slices.Clone(m.Runs)
	for i := range m.Runs {
		m.Runs[i].Block.Staging, m.Runs[i].Block.DequantiseBytes = 0, 0
	}
	m.Head.Staging, m.Head.DequantiseBytes, m.Tail.Staging, m.Tail.DequantiseBytes = 0, 0, 0, 0
	return m
}

// Notes returns the assumptions that a forecast for the nodes makes about their kernels.
func (s Setup) Notes(nodes []placement.Node) (notes []string) {
	var assumesTrial, assumesTriton, lacksInt8 bool
	for _, n := range nodes {
		for _, d := range n.Devices {
			if set := s.choice(d).Kernels; d.Source == placement.SourcePublished && len(set) > 0 {
				assumesTrial, assumesTriton = true, assumesTriton || set[kernels.Dequantise] != "" && !s.InCodes
			}
			lacksInt8 = lacksInt8 || s.Int8 && d.ComputeInt8 == 0 && (isGPU(d) || !slices.ContainsFunc(n.Devices, isGPU))
		}
	}
	if assumesTrial {
		notes = append(notes, "the forecast assumes that the fused kernels pass their trial; `distorch doctor --gpu` tries them")
	}
	if assumesTriton {
		notes = append(notes, "fused dequantisation needs Triton, which PyTorch for Windows lacks; --kernels dequantise=reference plans without it")
	}
	if lacksInt8 {
		notes = append(notes, "some devices have no compute_int8 rate, so their int8 products are counted at the rate of "+string(s.Work.DType))
	}
	return notes
}
