// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"errors"
	"fmt"
	"testing"

	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// The additional memory that a refusal suggests is enough, and more memory never lowers a node's offer. That
// also holds for blocks on disk, for which agents need more memory than placement counts.
func TestWhatWouldDo(t *testing.T) {
	t.Parallel()
	f := flux.Model{Channels: 16, Hidden: 512, Heads: 4, MLP: 2048, Context: 512, Vector: 768, Double: 4, Single: 8, Axes: []int64{16, 56, 56}, Guidance: true}
	m := testModel("w", f, tensor.BF16)
	const overhead = 96e6
	propose := func(disk float64, memory uint64, node string, more placement.Bytes) Proposal {
		c := newCluster()
		c.snapshot.Models = []Model{m}
		for _, name := range []string{"a", "b", "c", "d"} {
			n := c.node(name, memory+overhead)
			if name == node {
				n.Devices[0].Allocatable += uint64(more)
			}
			n.Devices[0].Overhead = overhead
			n.HostMemory, n.Disk = n.Devices[0].Allocatable-overhead, disk
		}
		return Propose(c.snapshot, Spec{Name: "d", Model: m.ID, Workload: Workload{Dims: map[string]int64{"width": 128, "height": 128, "text_tokens": 5, "batch": 1}}})
	}
	for _, disk := range []float64{0, 1e9} {
		offered, refused := placement.Bytes(0), 0
		for memory := uint64(34e6); memory <= 58e6; memory += 8e6 {
			p := propose(disk, memory, "", 0)
			e, ok := errors.AsType[*placement.InfeasibleError](p.Err)
			if !ok {
				continue
			}
			refused++
			at := fmt.Sprintf("%d MB each, disk %g", memory/1e6, disk)
			if len(p.Plan.Stages) > 0 || e.Total <= offered || e.Short == 0 {
				t.Errorf("%s: %d stages, %v offered after %v: %v", at, len(p.Plan.Stages), e.Total, offered, e)
			}
			offered = e.Total
			if with := propose(disk, memory, e.ShortNode, e.Short); with.Err != nil {
				t.Errorf("%s: %v more on %s do not do: %v", at, e.Short, e.ShortNode, with.Err)
			}
		}
		if refused < 2 {
			t.Errorf("disk %g: %d refusals", disk, refused)
		}
	}
}

// If the fastest plan by placement's estimate turns out too large, a plan with only resident blocks is used.
func TestFastDiskIsNoObstacle(t *testing.T) {
	t.Parallel()
	f := flux.Model{Channels: 16, Hidden: 512, Heads: 4, MLP: 2048, Context: 512, Vector: 768, Double: 4, Single: 8, Axes: []int64{16, 56, 56}, Guidance: true}
	for _, disk := range []float64{0, 4e9} {
		c := newCluster()
		c.snapshot.Models = []Model{testModel("w", f, tensor.BF16)}
		for _, name := range []string{"a", "b", "c", "d"} {
			n := c.node(name, 60e6)
			n.HostMemory, n.Disk = 60e6, disk
		}
		p := Propose(c.snapshot, Spec{Name: "d", Model: "id-w", Workload: Workload{Dims: map[string]int64{"width": 128, "height": 128, "text_tokens": 5, "batch": 1}}})
		if p.Err != nil {
			t.Errorf("disk %g: %v", disk, p.Err)
		}
	}
}

// A file in bf16 can be held in either weight form, a file in f32 only packed. So the
// first is never slower, even where a plan of its stored form overflows a GPU.
func TestOverflowOfOneFormKeepsTheOther(t *testing.T) {
	t.Parallel()
	shape := flux.Model{Channels: 16, Hidden: 256, Heads: 2, MLP: 1024, Context: 64, Vector: 64, Double: 2, Single: 4, Axes: []int64{16, 56, 56}, Guidance: true}
	step := func(stored tensor.DType, large, small uint64, slowdown float64) float64 {
		c := newCluster()
		c.snapshot.Models = []Model{testModel("m", shape, stored)}
		for name, memory := range map[string]uint64{"large": large, "small": small} {
			gpu := c.gpuNode(name, memory, 1e9).device("cuda:0")
			gpu.HostToDevice, gpu.Overlaps = 2e8, false
			rate := 5e10
			if name == "small" {
				rate /= slowdown
			}
			gpu.Rates = []Rates{{DType: "f32", Elements: 1, Linear: rate, Attention: rate, Expand: 5e9, Elementwise: 1e10}}
		}
		dims := map[string]int64{"width": 256, "height": 64, "text_tokens": 5, "batch": 1}
		c.deploy(Spec{Name: "d", Model: "id-m", DType: "f32", Workload: Workload{Dims: dims}})
		c.step(t)
		return c.plan("d").Forecast.Step
	}
	for large := uint64(22e6); large <= 26e6; large += 1e6 {
		for _, slowdown := range []float64{1, 2, 3, 4} {
			either, packed := step(tensor.BF16, large, 19e6, slowdown), step(tensor.F32, large, 19e6, slowdown)
			if either == 0 || either > packed*1.001 {
				t.Errorf("GPUs of %d and 19e6 bytes, the second %g times as slow: %.4f s per step, packed weights take %.4f s", large, slowdown, either, packed)
			}
		}
	}
}

func TestRefusalGivesTheLargestSizeThatFits(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("a", 64e9).gpu("cuda:0", 4e9)
	propose := func(side int64) error {
		spec := fluxSpec(Spec{})
		spec.Workload.Dims = map[string]int64{"width": side, "height": side, "text_tokens": 512, "batch": 1}
		spec.Excludes = []string{"a/cpu"}
		return Propose(c.snapshot, spec).Err
	}
	err := propose(8192)
	e, isRefusal := errors.AsType[*placement.InfeasibleError](err)
	if !isRefusal {
		t.Fatal(err)
	}
	var side int64
	if _, err := fmt.Sscanf(e.LargestSize, "%dx", &side); err != nil || propose(side) != nil || propose(side+32) == nil {
		t.Errorf("that is not the largest size: %v", e)
	}
}
