// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"errors"
	"math"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/tensor"
)

// loadAndRun loads a stage that cannot read its file again, and returns a function that runs a
// forward on it.
func loadAndRun(t *testing.T, b *box) (*stage.Stage, func() []byte) {
	t.Helper()
	st, err := stage.Load(t.Context(), b.config())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(st.Close)
	return st, func() []byte {
		run, forward := begin(t, b.device, st, workload())
		defer forward.Conditioning.Free()
		defer run.Close()
		return turner{st, run, forward}.do(t)
	}
}

func TestEvictToRAMFreesTheWholeDevice(t *testing.T) {
	want, b := reference(t), newBox(t, 0, 0, 0)
	st, forward := loadAndRun(t, b)
	resident := used(b.device)
	if _, err := st.Lend(t.Context(), resident/4); err != nil {
		t.Fatal(err)
	}
	if err := st.EvictToRAM(t.Context()); err != nil || used(b.device) != 0 {
		t.Fatalf("the evicted stage keeps %v of the device: %v", used(b.device), err)
	}
	if err := st.ReturnFromRAM(t.Context(), 0); err != nil || st.Streamed() != 0 {
		t.Fatalf("after the loan has ended, the stage streams %v: %v", st.Streamed(), err)
	}
	if !bytes.Equal(forward(), want) {
		t.Error("the output differs after the return from RAM")
	}
}

func TestEvictToRAMFailsWithoutRAM(t *testing.T) {
	b := newBox(t, 0, 0, 0)
	st, _ := loadAndRun(t, b)
	need := st.Need()
	small, _ := loadAndRun(t, newBox(t, 0, 0, need.Host+need.Device/4))
	if err := small.EvictToRAM(t.Context()); !errors.Is(err, engine.ErrNoMemory) {
		t.Errorf("the error is %v", err)
	}
}

// turnTaker is a stage whose transfers and reads are counted.
type turnTaker struct {
	*stage.Stage
	cfg     stage.Config
	gpu     *metered
	read    *atomic.Int64
	weights tensor.Bytes
}

// loadCounted loads a stage that shares a keeper with others, and resets the counters.
func loadCounted(t *testing.T, b *box, gpu *metered, keeper *stage.Keeper) *turnTaker {
	t.Helper()
	x := &turnTaker{cfg: b.config(), gpu: gpu, read: &atomic.Int64{}}
	x.cfg.Session, x.cfg.Keeper, x.cfg.Fit = gpu, keeper, offload.Strict
	x.cfg.Checkpoint.File = counted{x.cfg.Checkpoint.File, x.read}
	x.Stage = load(t, x.cfg, nil)
	t.Cleanup(func() { x.Close() })
	x.weights = tensor.Bytes(x.read.Swap(0))
	gpu.uploaded, gpu.downloaded = 0, 0
	return x
}

// Two stages take turns on a GPU that holds one and a half. Only the missing blocks move, and from the
// second turn on only towards the GPU. The limit comes from the caller, or from the memory that is free.
func TestStagesThatTakeTurnsMoveOnlyTheMissingBlocks(t *testing.T) {
	for _, isPlanned := range []bool{true, false} {
		b := newBox(t, 0, 0, 0)
		probe, _ := loadAndRun(t, b)
		want := output(t, b.device, probe, 0)
		if err := probe.EvictToRAM(t.Context()); err != nil {
			t.Fatal(err)
		}
		weights := probe.Aside()
		b = newBox(t, probe.Need().Device+weights/2, 0, 0)
		gpu, keeper := &metered{Session: b.device}, &stage.Keeper{}
		retained := map[bool]tensor.Bytes{true: weights * 2 / 5, false: weights}[isPlanned]
		running := loadCounted(t, b, gpu, keeper)
		if err := running.EvictPartly(t.Context(), retained); err != nil {
			t.Fatal(err)
		}
		running, idle := loadCounted(t, b, gpu, keeper), running
		for turn := range 4 {
			gpu.uploaded, gpu.downloaded = 0, 0
			if err := errors.Join(running.EvictPartly(t.Context(), retained), idle.ReturnFromRAM(t.Context(), 0)); err != nil {
				t.Fatalf("planned %v, turn %d: %v", isPlanned, turn, err)
			}
			running, idle = idle, running
			if gpu.uploaded < weights/2 || gpu.uploaded > weights*4/5 || turn > 1 && gpu.downloaded > 0 || running.read.Load() > 0 || idle.Aside() > weights*4/5 {
				t.Errorf("planned %v, turn %d: of %v, %v were uploaded, %v downloaded and %d bytes read, and %v are in RAM",
					isPlanned, turn, weights, gpu.uploaded, gpu.downloaded, running.read.Load(), idle.Aside())
			}
			if !bytes.Equal(output(t, gpu, running.Stage, 0), want) {
				t.Errorf("planned %v, turn %d: the output differs", isPlanned, turn)
			}
		}
	}
}

// Weights that have no place in RAM are dropped, and only these are read again.
func TestDroppedWeightsAreReadAgain(t *testing.T) {
	b := newBox(t, 0, 0, 0)
	x := loadCounted(t, b, &metered{Session: b.device}, &stage.Keeper{})
	want := output(t, x.gpu, x.Stage, 0)
	if err := x.CopyToRAM(t.Context()); err != nil {
		t.Fatal(err)
	}
	all := x.Aside()
	x.LimitRAMCopies(all * 2 / 3)
	if err := x.EvictPartly(t.Context(), all/3); err != nil {
		t.Fatal(err)
	}
	onGPU, inRAM := used(b.device), x.Aside()
	if onGPU == 0 || onGPU > all/3 || inRAM == 0 || inRAM > all/3 {
		t.Fatalf("of %v, %v are on the GPU and %v in RAM", all, onGPU, inRAM)
	}
	if err := x.ReturnFromRAM(t.Context(), 0); err == nil || used(b.device) != onGPU {
		t.Fatalf("a stage without all its weights returns with %v, and keeps %v", err, used(b.device))
	}
	x.Stage = load(t, x.cfg, x.Stage)
	got, dropped := float64(x.read.Load())/float64(x.weights), float64(all-onGPU-inRAM)/float64(all)
	if math.Abs(got-dropped) > 0.03 { // packed weights are padded
		t.Errorf("%.2f of the file was read, and %.2f of the weights were dropped", got, dropped)
	}
	if !bytes.Equal(output(t, x.gpu, x.Stage, 0), want) {
		t.Error("the output differs")
	}
}

// Another program borrows retained memory, and keeps it while the stage returns.
func TestLoanTakesRetainedWeights(t *testing.T) {
	probe, _ := loadAndRun(t, newBox(t, 0, 0, 0))
	memory := probe.Need().Device
	b, keeper := newBox(t, memory, 0, 0), &stage.Keeper{}
	x := loadCounted(t, b, &metered{Session: b.device}, keeper)
	want := output(t, x.gpu, x.Stage, 0)
	if err := x.EvictPartly(t.Context(), memory); err != nil {
		t.Fatal(err)
	}
	weights := used(b.device)
	if err := keeper.EvictIdle(t.Context(), x.gpu, memory-weights*9/10); err != nil || used(b.device) > weights*9/10 || used(b.device) < weights/2 {
		t.Fatalf("%v of %v stay on the GPU: %v", used(b.device), weights, err)
	}
	if err := x.ReturnFromRAM(t.Context(), weights/5); err != nil || x.Streamed() == 0 || memory-used(b.device) < weights/5 {
		t.Fatalf("the stage streams %v and leaves %v free: %v", x.Streamed(), memory-used(b.device), err)
	}
	if !bytes.Equal(output(t, x.gpu, x.Stage, 0), want) {
		t.Error("the output differs")
	}
	if x.Close(); used(b.device) != 0 {
		t.Errorf("%v are in use in the end", used(b.device))
	}
}

// A new plan keeps the copies in RAM, whether the stage was resident or evicted. So its next eviction
// transfers nothing.
func TestTakeOverKeepsRAMCopies(t *testing.T) {
	b := newBox(t, 0, 0, 0)
	x := loadCounted(t, b, &metered{Session: b.device}, &stage.Keeper{})
	want := output(t, x.gpu, x.Stage, 0)
	if err := x.CopyToRAM(t.Context()); err != nil {
		t.Fatal(err)
	}
	x.cfg.KeepRAMCopies = true
	for turn := range 3 {
		x.Stage = load(t, x.cfg, x.Stage)
		if !bytes.Equal(output(t, x.gpu, x.Stage, 0), want) {
			t.Errorf("turn %d: the output differs", turn)
		}
		x.gpu.downloaded = 0
		if err := x.EvictPartly(t.Context(), x.weights/2); err != nil || x.gpu.downloaded > 0 || x.read.Load() > 0 {
			t.Errorf("turn %d: %v were downloaded and %d bytes read: %v", turn, x.gpu.downloaded, x.read.Load(), err)
		}
	}
	x.cfg.KeepRAMCopies, x.cfg.Tiers = false, []offload.Tier{b.tier(offload.RAM, 0, 4)}
	if x.Stage = load(t, x.cfg, x.Stage); x.Aside() > 0 || x.read.Load() > 0 || !bytes.Equal(output(t, x.gpu, x.Stage, 0), want) {
		t.Errorf("offloaded after an eviction: %v of copies, %d bytes read, or another output", x.Aside(), x.read.Load())
	}
	x.Close()
	if n, _, _ := b.device.HostAccount(); n != 0 {
		t.Errorf("%v of RAM are in use in the end", n)
	}
}

// Both models of a pair get new plans at once, on a GPU that holds one of them.
func TestReplacedStageWaitsInRAM(t *testing.T) {
	probe, forward := loadAndRun(t, newBox(t, 0, 0, 0))
	want, b := forward(), newBox(t, probe.Need().Device*5/4, 0, 0)
	gpu, keeper := &metered{Session: b.device}, &stage.Keeper{}
	first := loadCounted(t, b, gpu, keeper)
	if err := first.EvictToRAM(t.Context()); err != nil {
		t.Fatal(err)
	}
	second := loadCounted(t, b, gpu, keeper)
	first.cfg.Outgoing = []*stage.Stage{second.Stage}
	first.Stage = load(t, first.cfg, first.Stage)
	if err := first.EvictToRAM(t.Context()); err != nil {
		t.Fatal(err)
	}
	second.Stage = load(t, second.cfg, second.Stage)
	if n := first.read.Load() + second.read.Load(); n > 0 || !bytes.Equal(output(t, gpu, second.Stage, 0), want) {
		t.Errorf("%d bytes were read, or the output differs", n)
	}
}
