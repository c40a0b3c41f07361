// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"context"
	"errors"
	"math"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/recordedtest"
)

// plannedRows is the size for which the tests' stages are loaded, and largerRows that of a later plan.
const plannedRows, largerRows = 8, 32

// openRecordedFile returns one checkpoint with the weights of a graph's model and LoRA.
func openRecordedFile(t *testing.T, g recordedtest.Chain) counted {
	t.Helper()
	var all []safetensors.Data
	for file, tensors := range map[string][]safetensors.Data{g.File: recordedtest.Weights(), g.LoRA: recordedtest.LoRAWeights(), g.Control: recordedtest.Weights()} {
		for _, d := range tensors {
			d.Name = recording.WeightName(file, d.Name)
			all = append(all, d)
		}
	}
	path := filepath.Join(t.TempDir(), "chain.safetensors")
	if err := safetensors.WriteFile(path, all, nil); err != nil {
		t.Fatal(err)
	}
	f, err := checkpoint.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = f.Close() })
	return counted{f, new(atomic.Int64)}
}

// runRecorded computes a graph whose second input is kept, and returns its first output.
func runRecorded(t *testing.T, st *stage.Stage, g recordedtest.Chain, inputs [][]byte) ([]byte, error) {
	t.Helper()
	parsed, err := recording.Parse(g.JSON(t))
	if err != nil {
		t.Fatal(err)
	}
	bound, err := st.Table().Bind(parsed, []int{1}, tensor.F32)
	if err != nil {
		t.Fatal(err)
	}
	r, err := st.NewRecordedRun(t.Context(), g.JSON(t), []int{1})
	if err != nil {
		return nil, err
	}
	step, stepErr := bound.PackStep(inputs)
	kept, keptErr := bound.PackInvariant(inputs)
	conditioning, err := st.HostBuffer(tensor.Bytes(len(kept)))
	if err := errors.Join(stepErr, keptErr, err); err != nil {
		t.Fatal(err)
	}
	defer conditioning.Free()
	defer r.Close()
	copy(st.Inputs[0].Host(), step)
	copy(conditioning.Host(), kept)
	clear(st.Outputs[0].Host())
	res, err := r.Do(t.Context(), stage.Forward{Conditioning: conditioning})
	if wantShare := map[int]float64{plannedRows: 1, largerRows: 1, plannedRows - 1: 0.875}[g.Rows]; err == nil && math.Abs(res.Share-wantShare) > 1e-9 {
		t.Errorf("%d rows count as %v of the forecast work, want %v", g.Rows, res.Share, wantShare)
	}
	at := bound.OutputRanges()[0]
	return bytes.Clone(st.Outputs[0].Host()[at.Offset:][:at.Length]), err
}

// TestRecordedStageOnPyTorch replaces one stage by the next on a device with its own memory. Every
// tier gives the same bytes, also after a refused forward and after an eviction.
func TestRecordedStageOnPyTorch(t *testing.T) {
	s := opened(t, torchtest.Streams(t, torch.Config{Threads: 1}).Limited(0), torchtest.StreamsDevice)
	plain := recordedtest.Chain{File: strings.Repeat("a", 64), Rows: plannedRows, Factor: 2}
	merged := plain
	merged.LoRA = recording.BlobPrefix + strings.Repeat("b", 64)
	file := openRecordedFile(t, merged)
	const matrix, lora = 4 * recordedtest.Width * recordedtest.Width, 4 * 4 * recordedtest.Width
	const model = recordedtest.Blocks * (matrix + 4*recordedtest.Width)
	offloaded := []offload.Tier{{Kind: offload.RAM, FirstBlock: 1, Blocks: 5}}
	want := map[string][]byte{} // by LoRA
	var st *stage.Stage
	for _, c := range []struct {
		name   string
		graph  recordedtest.Chain
		tiers  []offload.Tier
		stored bool
		reads  int64 // bytes
	}{
		{name: "resident", graph: plain, reads: model},
		{name: "a LoRA is merged", graph: merged, reads: matrix + lora},
		{name: "merged blocks move to RAM", graph: merged, tiers: offloaded},
		{name: "the LoRA is removed", graph: plain, tiers: offloaded, reads: matrix},
		{name: "on disk", graph: merged, tiers: []offload.Tier{{Kind: offload.Disk, FirstBlock: 2, Blocks: 4}}},
		{name: "stored", graph: merged, stored: true, reads: model + lora},
	} {
		table := c.graph.Table(t)
		program, err := graph.Specialise(table.Model(), nil, tensor.F32)
		if err != nil {
			t.Fatal(err)
		}
		file.read.Store(0)
		st, err = stage.Load(t.Context(), stage.Config{
			Session: s, Checkpoint: stage.Checkpoint{File: file}, Program: program, Recorded: table,
			Blocks: recordedtest.Blocks, Head: true, Tail: true, Tiers: c.tiers, Stored: c.stored, Previous: st,
		})
		if err != nil {
			t.Fatalf("%s: %v", c.name, err)
		}
		if n := file.read.Load(); n != c.reads {
			t.Errorf("%s: the load read %d bytes, want %d", c.name, n, c.reads)
		}
		outside := c.graph.Inputs(0)
		outside[2][0] = 99
		if _, err := runRecorded(t, st, c.graph, outside); !errors.Is(err, engine.ErrRefused) {
			t.Errorf("%s: an index out of range gave %v", c.name, err)
		}
		for range 2 {
			got, err := runRecorded(t, st, c.graph, c.graph.Inputs(0))
			if want[c.graph.LoRA] == nil {
				want[c.graph.LoRA] = got
				expectNear(t, got, c.graph.Expect(0))
			}
			if err != nil || !bytes.Equal(got, want[c.graph.LoRA]) {
				t.Fatalf("%s: the output differs from that of resident blocks, or %v", c.name, err)
			}
			if err := errors.Join(st.EvictToRAM(t.Context()), st.ReturnFromRAM(t.Context(), 0)); err != nil {
				t.Fatalf("%s: %v", c.name, err)
			}
		}
	}
	if freed, err := st.Lend(t.Context(), matrix); err != nil || freed < matrix {
		t.Fatalf("lent %v: %v", freed, err)
	}
	for _, merged.Rows = range []int{1, plannedRows - 1} { // smaller graphs, of which only one corrects the forecast
		got, err := runRecorded(t, st, merged, merged.Inputs(0))
		if err != nil {
			t.Fatal(err)
		}
		expectNear(t, got, merged.Expect(0))
	}
	if st.Close(); used(s) != 0 {
		t.Errorf("%v are in use in the end", used(s))
	}
	merged.Rows = plannedRows
	checkGraphsAreCompiledOnce(t, s, merged)
}

func expectNear(t *testing.T, raw []byte, want []float32) {
	t.Helper()
	got := make([]float32, len(want))
	if err := tensor.ToF32(got, raw, tensor.F32); err != nil {
		t.Fatal(err)
	}
	for i := range got {
		if !(math.Abs(float64(got[i]-want[i])) < 1e-3) {
			t.Fatalf("element %d is %v, want %v", i, got[i], want[i])
		}
	}
}

// compileCounter counts the programs that a session has compiled, and those that were released.
type compileCounter struct {
	engine.Session
	compiled, released atomic.Int64
}

type countedProgram struct {
	engine.Program
	counter *compileCounter
}

func (p *countedProgram) Release() { p.counter.released.Add(1) }

func (c *compileCounter) Compile(ctx context.Context, s *graph.Segment) (engine.Program, error) {
	p, err := c.Session.Compile(ctx, s)
	c.compiled.Add(1)
	return &countedProgram{p, c}, err
}

func (c *compileCounter) Run(p engine.Program, w engine.Buffer, at tensor.Bytes, scratch engine.Buffer, b []engine.Binding, after ...engine.Event) engine.Event {
	return c.Session.Run(p.(*countedProgram).Program, w, at, scratch, b, after...)
}

func (c *compileCounter) Pack(p engine.Program, dst engine.Buffer, at tensor.Bytes, src engine.Buffer, w []engine.Weight, after ...engine.Event) engine.Event {
	return c.Session.Pack(p.(*countedProgram).Program, dst, at, src, w, after...)
}

// checkGraphsAreCompiledOnce runs graphs repeatedly, each time in a new run, as the calls of a text encoder do.
func checkGraphsAreCompiledOnce(t *testing.T, session engine.Session, g recordedtest.Chain) {
	s, table := &compileCounter{Session: session}, g.Table(t)
	program, err := graph.Specialise(table.Model(), nil, tensor.F32)
	if err != nil {
		t.Fatal(err)
	}
	st := load(t, stage.Config{
		Session: s, Checkpoint: stage.Checkpoint{File: openRecordedFile(t, g)}, Program: program, Recorded: table,
		Blocks: recordedtest.Blocks, Head: true, Tail: true,
	}, nil)
	const segments, graphs = recordedtest.Blocks + 2, 6 // more graphs than a stage keeps
	for g.Factor = 1; g.Factor <= graphs; g.Factor++ {
		before := s.compiled.Load()
		for range 2 {
			got, err := runRecorded(t, st, g, g.Inputs(0))
			if err != nil {
				t.Fatal(err)
			}
			expectNear(t, got, g.Expect(0))
		}
		if n := s.compiled.Load() - before; n != segments {
			t.Errorf("two runs of one graph compiled %d segments, want %d", n, segments)
		}
	}
	if s.released.Load() == 0 {
		t.Error("the stage keeps every graph")
	}
	if st.Close(); s.released.Load() != s.compiled.Load() {
		t.Errorf("%d of %d programs were released", s.released.Load(), s.compiled.Load())
	}
}
