// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package footprint_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// The slots and buffers depend on where the weights are kept. Every size in this test is distinct.
func TestStaging(t *testing.T) {
	at := func(rests ...footprint.Kind) (all []footprint.Launch) {
		for i, r := range rests {
			n := tensor.Bytes(i + 1)
			all = append(all, footprint.Launch{Tier: r, File: 100 * n, Stored: 10 * n, Packed: 1000 * n, Quantised: true})
		}
		return all
	}
	for name, c := range map[string]struct {
		stage       footprint.Stage
		launches    []footprint.Launch
		want        footprint.Staging
		raw, second tensor.Bytes
	}{
		"resident":         {footprint.Stage{}, at(footprint.Device, footprint.Device), footprint.Staging{}, 200, 20},
		"stored":           {footprint.Stage{Stored: true}, at(footprint.Device, footprint.Device), footprint.Staging{Depth: 1, Slot: 2000}, 200, 20},
		"from RAM":         {footprint.Stage{HasDedicatedMemory: true}, at(footprint.RAM, footprint.Device, footprint.RAM), footprint.Staging{Depth: 2, Slot: 3000}, 300, 30},
		"one from RAM":     {footprint.Stage{HasDedicatedMemory: true, Ring: 3}, at(footprint.RAM, footprint.Device), footprint.Staging{Depth: 1, Slot: 1000}, 200, 20},
		"from a donor":     {footprint.Stage{HasDedicatedMemory: true, Stored: true, Slots: 3}, at(footprint.Device, footprint.Donor, footprint.Device), footprint.Staging{Depth: 3, Slot: 3000, Raw: 20}, 300, 30},
		"of another node":  {footprint.Stage{}, at(footprint.Remote), footprint.Staging{Depth: 1, Bounces: 2, Slot: 1000, Bounce: 1000}, 100, 1000},
		"from disk":        {footprint.Stage{Ring: 3}, at(footprint.Disk, footprint.Disk, footprint.Disk, footprint.Disk), footprint.Staging{Depth: 3, Bounces: 3, Slot: 4000, Bounce: 40}, 0, 0},
		"without a weight": {footprint.Stage{Stored: true}, []footprint.Launch{{}}, footprint.Staging{}, 0, 0},
	} {
		if d := cmp.Diff(c.want, c.stage.Staging(c.launches)); d != "" {
			t.Errorf("%s (-want +got):\n%s", name, d)
		}
		if raw, second := c.stage.Reading(c.launches); raw != c.raw || second != c.second {
			t.Errorf("%s: reads through %d and %d bytes, want %d and %d", name, raw, second, c.raw, c.second)
		}
	}
}

// Each forward in flight has its own regions and, in the head stage, its own conditioning. A device
// with dedicated memory holds one more copy of each.
func TestForwardsInFlight(t *testing.T) {
	g := flux.Model{Channels: 4, Hidden: 64, Heads: 2, MLP: 256, Context: 64, Vector: 32, Double: 1, Single: 1, Axes: []int64{8, 12, 12}}.Build(arch.Options{})
	p, err := graph.Specialise(g, graph.Dims{"B": 1, "S_txt": 8, "h": 8, "w": 8, "mask": 1}, tensor.F32)
	if err != nil {
		t.Fatal(err)
	}
	list, err := p.Stage(0, 2, true, true)
	if err != nil {
		t.Fatal(err)
	}
	var launches []footprint.Launch
	for _, l := range list {
		launches = append(launches, footprint.Launch{Segment: l.Segment, Scratch: l.Segment.Arena})
	}
	conditioning := graph.ConditioningLayout(p).Bytes
	in, _ := graph.StepLayout(p)
	regions := in.Bytes + graph.OutputLayout(p).Bytes
	for _, own := range []bool{false, true} {
		peaks := func(inFlight int) (device, host tensor.Bytes) {
			s := footprint.Stage{Program: p, Blocks: 2, Head: true, Tail: true, InFlight: inFlight, HasDedicatedMemory: own}
			f, err := s.Of(launches)
			if err != nil {
				t.Fatal(err)
			}
			return f.Peak(), f.HostPeak()
		}
		device, host := peaks(1)
		device3, host3 := peaks(3)
		more := 2 * (regions + conditioning)
		if !own && (device3-device != more || host3 != 0) || own && (device3 != device || host3-host != more) {
			t.Errorf("own memory %v: two more forwards take %d of the device and %d of RAM, want %d", own, device3-device, host3-host, more)
		}
	}
}
