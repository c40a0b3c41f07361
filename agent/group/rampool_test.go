// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/engine/sim"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/model/tensor"
)

func smallVideo() sizes {
	return sizes{"width": 256, "height": 256, "frames": 5, "text_tokens": 16, "batch": 1}
}

// openGPUs opens the devices 0 and 1 of a kind.
func openGPUs(t *testing.T, e engine.Engine, kind string) (sessions []engine.Session) {
	for i := range 2 {
		s, err := e.Open(t.Context(), engine.DeviceID(fmt.Sprint(kind, ":", i)))
		must(t, err)
		t.Cleanup(func() { _ = s.Close() })
		sessions = append(sessions, s)
	}
	return sessions
}

// twoGPUs opens two simulated GPUs of a PC with the given RAM.
func twoGPUs(t *testing.T, ram tensor.Bytes) []engine.Session {
	e, err := sim.New(sim.Config{ISA: slices.Max(isa.Supported()), Host: engine.NewAccount(ram, ""), Devices: []sim.Device{
		{Name: "sim:0", Memory: tensor.GiB, Threads: 1}, {Name: "sim:1", Memory: tensor.GiB, Threads: 1},
	}})
	must(t, err)
	return openGPUs(t, e, "sim")
}

// offloadAll makes a member offload all blocks to RAM, which must hold them. pool may be nil.
func offloadAll(gpus []engine.Session, pool *stage.RAMPool, isStored bool) func(*group.Config) {
	return func(c *group.Config) {
		c.Stage.Session, c.Stage.Tiers = gpus[c.Rank], []offload.Tier{{Kind: offload.RAM, Blocks: c.Stage.Blocks}}
		c.Stage.RAMPool, c.Stage.Group, c.Stage.Stored, c.Stage.Fit = pool, "first plan", isStored, offload.Strict
	}
}

// expectOneDevicesOutput runs a forward on two equal shards.
func (w *world) expectOneDevicesOutput(what string) {
	w.t.Helper()
	want, runs := w.requestOf(smallVideo(), 1)
	got, err := w.forward(runs, nil, group.NewLocal(w.members...), 1, 1)
	w.same(what, want, got, err)
	for _, r := range runs {
		r.Close()
	}
}

func usedRAM(s engine.Session) tensor.Bytes {
	used, _, _ := s.HostAccount()
	return used
}

func TestShardsHoldOffloadedWeightsOnce(t *testing.T) {
	for _, isStored := range []bool{false, true} {
		gpus := twoGPUs(t, tensor.GiB)
		w := newShardedWorld(t, "wan/flf2v", smallVideo(), []float64{1, 1}, offloadAll(gpus, nil, isStored))
		twice, weights := usedRAM(gpus[0]), w.members[0].Stage().Streamed()

		gpus = twoGPUs(t, tensor.GiB)
		w = newShardedWorld(t, "wan/flf2v", smallVideo(), []float64{1, 1}, offloadAll(gpus, &stage.RAMPool{}, isStored))
		if once := usedRAM(gpus[0]); once != twice-weights {
			t.Errorf("stored %t: two members use %v of RAM, and %v with a copy of %v each", isStored, once, twice, weights)
		}
		w.expectOneDevicesOutput("pooled weights")
		w.members[0].Close()
		if left := usedRAM(gpus[0]); left < weights {
			t.Errorf("stored %t: only %v are left for the second member's weights of %v", isStored, left, weights)
		}
		if w.members[1].Close(); usedRAM(gpus[0]) != 0 {
			t.Errorf("stored %t: %v of RAM are not freed", isStored, usedRAM(gpus[0]))
		}
	}
}

// The second member's load counts the weights that the first one holds.
func TestShardsLoadIntoRAMForOneCopy(t *testing.T) {
	gpus := twoGPUs(t, tensor.GiB)
	w := newShardedWorld(t, "wan/flf2v", smallVideo(), []float64{1, 1}, offloadAll(gpus, nil, true))
	_, need := w.members[1].Need()
	first := usedRAM(gpus[0]) / 2
	gpus = twoGPUs(t, first+need-w.members[0].Stage().Streamed()/4)
	newShardedWorld(t, "wan/flf2v", smallVideo(), []float64{1, 1}, offloadAll(gpus, &stage.RAMPool{}, true))
}

// A plan with another LoRA changes some weights. The first member must not overwrite those that the second one still reads.
func TestNewPlanLeavesPooledWeightsIntact(t *testing.T) {
	gpus, pool := twoGPUs(t, tensor.GiB), &stage.RAMPool{}
	w := newShardedWorld(t, "wan/flf2v", smallVideo(), []float64{1, 1}, offloadAll(gpus, pool, true))
	before, weights := usedRAM(gpus[0]), w.members[0].Stage().Streamed()
	for rank, want := range []tensor.Bytes{before + weights/8, before} {
		cfg := group.Config{Stage: stagetest.Of(t, goldenPath("wan/flf2v"), smallVideo()), Heads: true, Shards: []float64{1, 1}, Attends: []float64{1, 1}, Rank: rank}
		offloadAll(gpus, pool, true)(&cfg)
		cfg.Stage.Group, cfg.Stage.Previous = "second plan", w.members[rank].Release()
		cfg.Stage.Checkpoint.Made = func(weight string) bool { return strings.HasSuffix(weight, "ffn.0.weight") }
		m, err := group.Load(t.Context(), cfg)
		must(t, err)
		t.Cleanup(m.Close)
		if w.members[rank] = m; usedRAM(gpus[0]) < want || rank == 1 && usedRAM(gpus[0]) != want {
			t.Errorf("after member %d, %v of RAM are used; the first plan used %v", rank, usedRAM(gpus[0]), before)
		}
	}
	w.expectOneDevicesOutput("the second plan")
}

func TestShardsPoolWeightsOnPyTorch(t *testing.T) {
	e := torchtest.NewPC(t, "linux rtx3090 rtx3090").Engine(torch.Config{Threads: 1, Host: engine.NewAccount(tensor.GiB, "")})
	gpus := openGPUs(t, e, "cuda")
	var after []tensor.Bytes
	offloadToPool := offloadAll(gpus, &stage.RAMPool{}, false)
	w := newShardedWorld(t, "wan/flf2v", smallVideo(), []float64{1, 1}, func(c *group.Config) {
		after, c.Alike = append(after, usedRAM(gpus[0])), c.Shards
		offloadToPool(c)
	})
	first, second := after[1]-after[0], usedRAM(gpus[0])-after[1]
	if weights := w.members[0].Stage().Streamed(); second != first-weights {
		t.Errorf("the members use %v and %v of RAM, for weights of %v", first, second, weights)
	}
	cfg := stagetest.Of(t, goldenPath("wan/flf2v"), smallVideo())
	cfg.Session, w.leaderSplits = gpus[0], true
	w.loadReference(cfg)
	w.expectOneDevicesOutput("pooled weights")
}
