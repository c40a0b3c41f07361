// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/recordedtest"
)

// metered is a session that counts the bytes that go from RAM to its device, and back.
type metered struct {
	engine.Session
	uploaded, downloaded tensor.Bytes
	buffers              int // allocated on the device
}

func (s *metered) Buffer(n tensor.Bytes) (engine.Buffer, error) {
	s.buffers++
	return s.Session.Buffer(n)
}

func (s *metered) HeldExpansion() tensor.Bytes {
	if holder, ok := s.Session.(engine.ExpansionHolder); ok {
		return holder.HeldExpansion()
	}
	return 0
}

func (s *metered) Pack(p engine.Program, dst engine.Buffer, at tensor.Bytes, src engine.Buffer, weights []engine.Weight, after ...engine.Event) engine.Event {
	for _, w := range weights {
		if n, _ := w.Shape.Bytes(w.DType); !w.Kept && src.Host() != nil && src != dst {
			s.uploaded += n
		}
	}
	return s.Session.Pack(p, dst, at, src, weights, after...)
}

func (s *metered) Fetch(dst engine.Buffer, to tensor.Bytes, src engine.Buffer, from, n tensor.Bytes, after ...engine.Event) engine.Event {
	switch toHost, fromHost := dst.Host() != nil, src.Host() != nil; {
	case fromHost && !toHost:
		s.uploaded += n
	case toHost && !fromHost:
		s.downloaded += n
	}
	return s.Session.Fetch(dst, to, src, from, n, after...)
}

// Each edit of a workflow reads and uploads only the weights that it changes, on a GPU that has no
// more memory than the larger of the two stages needs. The output is that of a fresh load.
func TestEditsMoveOnlyChangedWeightsOnPyTorch(t *testing.T) {
	const matrix, lora = 4 * recordedtest.Width * recordedtest.Width, 4 * 4 * recordedtest.Width
	const model = recordedtest.Blocks * (matrix + 4*recordedtest.Width)
	control, loraFile := strings.Repeat("c", 64), recording.BlobPrefix+strings.Repeat("b", 64)
	g := recordedtest.Chain{File: strings.Repeat("a", 64), Rows: plannedRows, Factor: 2}
	file := openRecordedFile(t, recordedtest.Chain{File: g.File, LoRA: loraFile, Control: control})
	e := torchtest.Streams(t, torch.Config{Threads: 1})
	unlimited, gpu := opened(t, e.Limited(0), torchtest.StreamsDevice), &metered{Session: opened(t, e.Limited(1<<30), torchtest.StreamsDevice)}
	var st *stage.Stage
	var isStored bool
	var need tensor.Bytes
	buffers := map[string]int{} // allocated for each edit
	for _, c := range []struct {
		name  string
		edit  func()
		moves tensor.Bytes
	}{
		{"the first load", func() {}, model},
		{"a LoRA", func() { g.LoRA, g.Strength = loraFile, 0.5 }, matrix + lora},
		{"another strength", func() { g.Strength = 0.75 }, matrix},
		{"a ControlNet", func() { g.Control = control }, model},
		{"a larger size", func() { g.Rows = largerRows }, 0},
		{"another strength beside the ControlNet", func() { g.Strength = 0.25 }, matrix},
		{"a LoRA whose id differs only in its last digit", func() { g.LoRA = loraFile[:len(loraFile)-1] + "0" }, matrix + lora},
		{"another ControlNet", func() { g.Control = control[:len(control)-1] + "0" }, model},
		{"no ControlNet", func() { g.Control = "" }, 0},
		{"weights in their stored form", func() { isStored = true }, model + lora},
		{"another strength of stored weights", func() { g.Strength = 2 }, 0},
	} {
		c.edit()
		table := g.Table(t)
		program, err := graph.Specialise(table.Model(), nil, tensor.F32)
		if err != nil {
			t.Fatal(err)
		}
		cfg := stage.Config{
			Session: unlimited, Checkpoint: stage.Checkpoint{File: file}, Program: program, Recorded: table,
			Blocks: len(table.Model().Runs), Head: true, Tail: true, Stored: isStored, Fit: offload.Strict,
		}
		fresh := load(t, cfg, nil)
		want, err := runRecorded(t, fresh, g, g.Inputs(0))
		if fresh.Close(); err != nil {
			t.Fatalf("%s: %v", c.name, err)
		}
		expectNear(t, want, g.Expect(0))

		if err := gpu.Session.(engine.MemoryReader).SetLimit(t.Context(), max(need, fresh.Need().Device)); err != nil {
			t.Fatal(err)
		}
		file.read.Store(0)
		cfg.Session, gpu.uploaded, need = gpu, 0, fresh.Need().Device
		gpu.buffers = 0
		st = load(t, cfg, st)
		buffers[c.name] = gpu.buffers
		if read := tensor.Bytes(file.read.Load()); read != c.moves || gpu.uploaded != c.moves {
			t.Errorf("%s: %d bytes were read and %d uploaded, want %d", c.name, read, gpu.uploaded, c.moves)
		}
		if got, err := runRecorded(t, st, g, g.Inputs(0)); err != nil || !bytes.Equal(got, want) {
			t.Fatalf("%s: the output differs from that of a fresh load, or %v", c.name, err)
		}
	}
	if got, want := buffers["another ControlNet"], buffers["another strength"]; got != want {
		t.Errorf("another ControlNet allocated %d buffers, want only the %d of the workspace", got, want)
	}
	if st.Close(); used(gpu) != 0 {
		t.Errorf("%v are in use in the end", used(gpu))
	}
	checkEditsAreReadInPlace(t, &metered{Session: opened(t, e.Limited(0), "cpu")}, file, g, control)
}

// checkEditsAreReadInPlace checks that a CPU reads changed weights without copying them afterwards.
func checkEditsAreReadInPlace(t *testing.T, cpu *metered, file counted, g recordedtest.Chain, control string) {
	t.Helper()
	var st *stage.Stage
	for _, g.Control = range []string{control, control[:len(control)-1] + "0"} {
		g.Strength /= 2
		table := g.Table(t)
		program, err := graph.Specialise(table.Model(), nil, tensor.F32)
		if err != nil {
			t.Fatal(err)
		}
		cpu.uploaded = 0
		st = load(t, stage.Config{
			Session: cpu, Checkpoint: stage.Checkpoint{File: file}, Program: program, Recorded: table,
			Blocks: len(table.Model().Runs), Head: true, Tail: true,
		}, st)
	}
	defer st.Close()
	got, err := runRecorded(t, st, g, g.Inputs(0))
	if err != nil || cpu.uploaded != 0 {
		t.Fatalf("%d bytes were copied, error %v", cpu.uploaded, err)
	}
	expectNear(t, got, g.Expect(0))
}
