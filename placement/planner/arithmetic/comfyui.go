// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arithmetic

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/catalogue"
	"github.com/distorch/distorch/placement/report"
)

const (
	// minGain is the smallest speed-up over ComfyUI that counts as one.
	minGain = 1.02
	// muchSlower is the ratio of step times from which a plan with the precision exact gets a note.
	muchSlower = 1.25
	// offloadBuffers is the number of blocks that are on a GPU while it streams weights.
	offloadBuffers = 2
)

// Baseline forecasts a model on single GPUs, to compare a plan with ComfyUI.
type Baseline struct {
	Setup
	Stored placement.Model  // the block table with the weights as they are stored
	Nodes  []placement.Node // with all of their memory, and with rates that no arithmetic was applied to
	// MayDequantise is set if distorch may dequantise the weights once, when it loads them.
	MayDequantise bool
	// Correction returns the learned ratio of measured to forecast time for a device with a set of kernels. Nil means 1.
	Correction func(node placement.NodeID, device string, set kernels.Set) float64
}

// gpu is a GPU with its node.
type gpu struct {
	node *placement.Node
	placement.Device
}

// OnNode returns the baseline for a ComfyUI that runs on one node.
func (b Baseline) OnNode(id placement.NodeID) Baseline {
	b.Nodes = slices.DeleteFunc(slices.Clone(b.Nodes), func(n placement.Node) bool { return n.ID != id })
	return b
}

// Compare returns the forecast for ComfyUI alone beside a plan's step time, or nil if no node has a usable GPU. The
// notes say whether the precision makes the plan much slower.
func (b Baseline) Compare(o placement.Objective, planSeconds float64) (alone *report.ComfyUIAlone, notes []string) {
	forwards := countForwards(o)
	b = b.batched(forwards)
	best, forward, hasGPU := b.fastestGPU()
	switch {
	case !hasGPU:
		return nil, nil
	case math.IsInf(forward, 1):
		return &report.ComfyUIAlone{}, nil
	}
	alone = &report.ComfyUIAlone{
		Fits: true, NodeName: best.node.Label(), Device: best.ID, StepSeconds: float64(forwards) * forward, Kernels: b.comfyUIChoice(best).Kernels.String(),
	}
	switch alone.Speedup = alone.StepSeconds / planSeconds; {
	case alone.Speedup <= 1/minGain:
		alone.Advice = fmt.Sprintf("distorch would not be faster: it takes %.2f times as long", 1/alone.Speedup)
	case alone.Speedup < minGain:
		alone.Advice = "distorch would not be faster"
	}
	return alone, append(b.precisionNotes(best), b.missingKernelNotes()...)
}

// ListGPUs returns the time of ComfyUI's step on each GPU that can run the model.
func (b Baseline) ListGPUs(o placement.Objective) (gpus []report.ComfyUIAlone) {
	for _, n := range b.Nodes {
		for _, d := range n.Devices {
			if _, hasRate := d.ComputeSeconds(b.Stored); !hasRate || !isGPU(d) && !isIntegratedGPU(d) {
				continue
			}
			if step := b.StepSeconds(n, d, countForwards(o)); !math.IsInf(step, 1) {
				gpus = append(gpus, report.ComfyUIAlone{Fits: true, NodeName: n.Label(), Device: d.ID, StepSeconds: step})
			}
		}
	}
	return gpus
}

// isIntegratedGPU reports whether a device is a GPU that the catalogue lists as a processor, such as a Mac's.
func isIntegratedGPU(d placement.Device) bool {
	entry, err := catalogue.Lookup(d.Model)
	return err == nil && entry.Tier == catalogue.Integrated
}

// countForwards returns the number of forwards in one step.
func countForwards(o placement.Objective) int {
	switch o.Kind {
	case placement.ObjectivePair:
		return 2
	case placement.ObjectiveBatch:
		return max(1, o.Size)
	case placement.ObjectiveLatency, placement.ObjectiveThroughput:
	}
	return 1
}

// batched returns the baseline of one forward among so many, whose operations ComfyUI issues as one batch.
func (b Baseline) batched(forwards int) Baseline {
	b.Stored.Runs = slices.Clone(b.Stored.Runs)
	for i := range b.Stored.Runs {
		b.Stored.Runs[i].Block.Issue /= float64(forwards)
	}
	return b
}

// StepSeconds returns the time of ComfyUI's step on any device of a node, or +Inf if the model does not fit there. The
// device must have a rate for the compute dtype.
func (b Baseline) StepSeconds(n placement.Node, d placement.Device, forwards int) float64 {
	return float64(forwards) * b.batched(forwards).comfyUISeconds(gpu{&n, d})
}

// fastestGPU returns the GPU on which ComfyUI is fastest, and the seconds of a forward, which are +Inf if the model fits
// nowhere. The first GPU wins a tie.
func (b Baseline) fastestGPU() (best gpu, seconds float64, found bool) {
	for i := range b.Nodes {
		n := &b.Nodes[i]
		for _, d := range n.Devices {
			if _, hasRate := d.ComputeSeconds(b.Stored); !isGPU(d) || !hasRate || n.Rejected.Kind != "" {
				continue
			}
			if s := b.comfyUISeconds(gpu{n, d}); !found || s < seconds {
				best, seconds, found = gpu{n, d}, s, true
			}
		}
	}
	return best, seconds, found
}

// comfyUIChoice returns ComfyUI's default arithmetic on a GPU. ComfyUI has its own dequantisation.
func (b Baseline) comfyUIChoice(g gpu) linear.Choice {
	return linear.Choice{Kernels: b.Work.choose(g.Device, kernels.ComfyUI, kernels.Set{kernels.Dequantise: kernels.UseReference})}
}

// ComfyUIHasFusedKernels reports whether comfy-kitchen has compiled kernels for a GPU. Without them, ComfyUI dequantises
// fp8 with the same two operations as an agent. A measured GPU is assumed to have them, because its rates describe the
// agent's Python and not ComfyUI's.
func ComfyUIHasFusedKernels(d placement.Device) bool {
	return d.Source != placement.SourcePublished || d.KernelRates[string(kernels.Norm)] > 0
}

// comfyUISeconds returns the time of ComfyUI's forward. It keeps weights as they are stored. It dequantises its own
// formats in one pass if it has fused kernels, and GGUF formats with unfused operations.
func (b Baseline) comfyUISeconds(g gpu) float64 {
	c := b.comfyUIChoice(g)
	dequantising := b.Work.dequantiseSeconds(c, func(f format) float64 {
		isUnfusedFP8 := strings.HasPrefix(f.stored, "f8") && !b.Work.Model.UnscaledFP8 && !ComfyUIHasFusedKernels(g.Device)
		if isUnfusedFP8 || strings.HasPrefix(f.stored, "q") || strings.HasPrefix(f.stored, "iq") || f.stored == "mxfp4" {
			return dequantiseRate(g.Device, c, f)
		}
		return max(g.KernelRates[string(kernels.Dequantise)], g.Memory, g.DequantiseRate)
	})
	g.Overlap = false
	like := b.Work.choose(g.Device, kernels.ComfyUI, nil) // the nearest arithmetic that distorch has measured
	return b.forwardSeconds(g, c, like, dequantising, 1)
}

// distorchSeconds returns the time of distorch's forward on one GPU, in its faster weight form.
func (b Baseline) distorchSeconds(g gpu, s Settings) float64 {
	c := Setup{Settings: s, Work: b.Work}.choice(g.Device)
	dequantising := b.Work.dequantiseSeconds(c, func(f format) float64 { return dequantiseRate(g.Device, c, f) })
	seconds := b.forwardSeconds(g, c, c.Kernels, dequantising, 1)
	if weights, _ := b.Work.total(); b.MayDequantise && dequantising > 0 {
		growth := max(1, weights*b.Work.elementBytes()/float64(b.Stored.Weights()))
		seconds = min(seconds, b.forwardSeconds(g, c, c.Kernels, 0, growth))
	}
	return seconds
}

// forwardSeconds returns the time of a forward whose weights take growth times their stored size. Transfers overlap
// with computing. The correction is that of the measured kernels.
func (b Baseline) forwardSeconds(g gpu, c linear.Choice, measured kernels.Set, dequantising, growth float64) float64 {
	compute, _ := b.Work.Apply(g.Device, c).ComputeSeconds(withoutDequantising(b.Stored))
	if g.Overlap {
		dequantising = max(0, dequantising-compute)
	}
	correction := 1.0
	if b.Correction != nil {
		correction = b.Correction(g.node.ID, g.ID, measured)
	}
	return max(correction*(compute+dequantising), b.transferSeconds(g, growth))
}

// transferSeconds returns the time of copying the weights that do not fit on a GPU from its node's RAM and disk, or
// +Inf if the model does not fit.
func (b Baseline) transferSeconds(g gpu, growth float64) float64 {
	var block, scratch placement.Bytes
	for _, r := range b.Stored.Runs {
		block, scratch = max(block, r.Block.Weights), max(scratch, r.Block.Scratch)
	}
	free, weights := float64(g.Allocatable-g.Reserve-scratch), growth*float64(b.Stored.Weights())
	if weights <= free {
		return 0
	}
	if free -= offloadBuffers * growth * float64(block); free < 0 || g.UnifiedMemory || g.HostToDevice == 0 {
		return math.Inf(1)
	}
	fromRAM := min(weights-free, float64(g.node.RAM))
	pinned := min(fromRAM, float64(max(0, g.node.RAM-g.node.PageableRAM)))
	seconds := pinned/g.HostToDevice + (fromRAM-pinned)/cmp.Or(g.PageableToDevice, g.HostToDevice/2)
	if fromDisk := weights - free - fromRAM; fromDisk > 0 {
		seconds += fromDisk / min(cmp.Or(g.node.Disk, g.node.Load), g.HostToDevice) // +Inf without a disk rate
	}
	return seconds
}

// precisionNotes returns a note if the precision is exact and that makes a GPU much slower than ComfyUI's arithmetic.
func (b Baseline) precisionNotes(g gpu) []string {
	if cmp.Or(b.Precision, kernels.Exact) != kernels.Exact {
		return nil
	}
	own := b.distorchSeconds(g, b.Settings)
	ratio := own / b.distorchSeconds(g, Settings{Precision: kernels.ComfyUI, Forced: b.Forced})
	if !(ratio >= muchSlower) || math.IsInf(own, 1) {
		return nil
	}
	change := "precision comfyui"
	if b.Int8 {
		change += " without compute int8"
	}
	return []string{fmt.Sprintf("%stakes about %.1f times as long on %s (%s) as %s, which uses fused kernels", kernels.SlowNotePrefix, ratio, g.node.Label(), g.ID, change)}
}

// missingKernelNotes returns a note if the precision asks for the int8 kernel, and a measured GPU lacks it. Every GPU
// since the RTX 20 supports it, so the usual cause is the agent's Python, while ComfyUI's has the kernel.
func (b Baseline) missingKernelNotes() []string {
	if cmp.Or(b.Precision, kernels.Exact) == kernels.Exact || b.Int8 || b.Forced[kernels.Int8] != "" || !b.Work.Model.Uses(kernels.Int8) {
		return nil
	}
	var gpus []string
	for _, n := range b.Nodes {
		for _, d := range n.Devices {
			if isGPU(d) && d.Source == placement.SourceMeasured && d.KernelRates[string(kernels.Int8)] == 0 {
				gpus = append(gpus, fmt.Sprintf("%s (%s)", n.Label(), d.ID))
			}
		}
	}
	if len(gpus) == 0 {
		return nil
	}
	slices.Sort(gpus)
	return []string{fmt.Sprintf("int8 layers are dequantised on %s, for lack of the kernel int8=kitchen; ComfyUI alone may be faster than forecast, "+
		"and `distorch doctor --cluster` gives the reason", strings.Join(gpus, ", "))}
}
