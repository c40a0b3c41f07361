// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kernels

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	engine "github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	torchengine "github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/pytorch"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/base/cputime"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// familyBlock is a block of a published model, at 512 tokens.
type familyBlock struct {
	model   string
	run     int    // of the graph
	python  string // its method in torch_block.py
	request map[string]int64
	least   float64 // that native is to be as fast as PyTorch, in f32
}

// still asks for 256 rows of text and as many of a picture.
func still() map[string]int64 {
	return map[string]int64{"batch": 1, "text_tokens": 256, "width": 256, "height": 256}
}

func familyBlocks() []familyBlock {
	picture := still()
	return []familyBlock{
		{"wan2.1-14b", 0, "wan", map[string]int64{"batch": 1, "text_tokens": 512, "width": 512, "height": 256, "frames": 1}, 1.2},
		{"qwen-image", 0, "qwen_image", picture, 1.2},
		{"z-image-turbo", 1, "z_image", picture, 1.2},
		{"ltx-2", 0, "ltx2", map[string]int64{"batch": 1, "text_tokens": 256, "width": 512, "height": 1024, "frames": 1}, 1.2},
		{"krea2-turbo", 0, "krea2", picture, 1.2},
		{"qwen-image-2.1", 0, "qwen_image21", picture, 1.2},
		{"hunyuan-video", 0, "hunyuan_double", map[string]int64{"batch": 1, "text_tokens": 256, "width": 256, "height": 256, "frames": 1}, 1.2},
		{"flux2-klein-9b", 0, "flux2_double", picture, 1.2},
		{"flux2-klein-9b", 1, "flux2_single", picture, 1.2},
	}
}

// MeasureFamilies compares a block of each family with the same block in eager
// PyTorch: on the native engine, and on the torch engine.
func MeasureFamilies(ctx context.Context, o *harness.Options, r *harness.Report) error {
	return errors.Join(graphFigures(o, r), compareBlocks(ctx, o, r, familyBlocks()))
}

// MeasureBlocks compares the blocks of FLUX.1 with eager PyTorch.
func MeasureBlocks(ctx context.Context, o *harness.Options, r *harness.Report) error {
	return compareBlocks(ctx, o, r, []familyBlock{{"flux1-dev", 1, "flux_single", still(), 1.3}, {"flux1-dev", 0, "flux_double", still(), 1.3}})
}

func compareBlocks(ctx context.Context, o *harness.Options, r *harness.Report, blocks []familyBlock) error {
	var failed []error
	blocks = slices.DeleteFunc(blocks, func(f familyBlock) bool { return !o.Parts.MatchString(f.model) })
	for i, f := range blocks {
		if err := familyFigure(ctx, o, r, f, i == 0); err != nil {
			failed = append(failed, fmt.Errorf("%s: %w", f.model, err))
		}
	}
	return errors.Join(failed...)
}

// graphFigures holds what is done with a file's header before any weight is read:
// Qwen-Image has 1,933 tensors and 60 blocks.
func graphFigures(o *harness.Options, r *harness.Report) error {
	m, err := synthetic.PublishedGraph("qwen-image")
	if err != nil {
		return err
	}
	tensors := map[string]arch.Tensor{}
	for _, e := range weights.Entries(m, func(string) tensor.DType { return tensor.BF16 }) {
		tensors[e.Name] = arch.Tensor{DType: e.DType, Shape: e.Shape}
	}
	dims, err := m.Request(map[string]int64{"batch": 1, "text_tokens": 512, "width": 1024, "height": 1024})
	if err != nil {
		return err
	}
	for _, f := range []struct {
		what  string
		limit time.Duration
		do    func() error
	}{
		{fmt.Sprintf("recognise %d tensors", len(tensors)), 5 * time.Millisecond, func() error { _, err := families.Recognise(tensors, nil); return err }},
		{fmt.Sprintf("specialise %d blocks", m.Blocks()), 2 * time.Millisecond, func() error { _, err := graph.Specialise(m, dims, tensor.BF16); return err }},
	} {
		times := make([]time.Duration, o.Rounds)
		for i := range times {
			before := cputime.Used()
			for range 10 {
				if err := f.do(); err != nil {
					return fmt.Errorf("%s: %w", f.what, err)
				}
			}
			times[i] = (cputime.Used() - before) / 10
		}
		r.Figure(fmt.Sprintf("%s, CPU ÷ %v", f.what, f.limit), harness.Median(times).Seconds()/f.limit.Seconds(), harness.Target{Want: 1, IsMax: true}, "%v", harness.Median(times).Round(10*time.Microsecond))
	}
	return nil
}

func familyFigure(ctx context.Context, o *harness.Options, r *harness.Report, f familyBlock, first bool) (err error) {
	published := families.Published()
	at := slices.IndexFunc(published, func(p arch.Published) bool { return p.Name == f.model })
	if at < 0 {
		return errors.New("it is not published")
	}
	m := published[at].Params.Build(arch.Options{})
	path := filepath.Join(o.Dir, "family.safetensors")
	var entries []safetensors.Entry
	for _, w := range m.Runs[f.run].Block.Weights {
		entries = append(entries, safetensors.Entry{Name: graph.Resolve(w.Name, 0), DType: tensor.BF16, Shape: w.Shape})
	}
	if err := weights.Write(path, entries); err != nil {
		return err
	}
	defer os.Remove(path)
	t, err := pytorch.Start(pytorch.WithThreads(exec.CommandContext(ctx, o.Python, filepath.Join("bench", "torch_block.py"), strconv.Itoa(o.Threads)), o.Threads))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, t.Close()) }()
	if first {
		r.Note("PyTorch %s (%s), native %s, %d threads each, 512 tokens", t.Version, t.CPU, harness.BestISA(), o.Threads)
	}
	torch, err := torchengine.New(torchengine.Config{Python: o.Python, Threads: o.Threads, Only: "cpu"})
	if err != nil {
		return err
	}
	defer torch.Close()
	own, err := native.New(native.Config{ISA: harness.BestISA(), Threads: o.Threads})
	if err != nil {
		return err
	}
	c := familyCase{familyBlock: f, model: m, path: path, heads: int(published[at].Params.Traits().Heads), torch: t}
	ours := []engineSide{{"", own, native.CPU, tensor.F32}, {"torch engine", torch, "cpu", tensor.F32}}
	if harness.BestISA() == isa.AVX512BF16 {
		return errors.Join(c.compare(ctx, o, r, tensor.F32, ours...),
			c.compare(ctx, o, r, tensor.BF16, engineSide{"", own, native.CPU, tensor.BF16}, engineSide{"torch engine", torch, "cpu", tensor.BF16}))
	}
	// PyTorch takes ten times as long in bf16 on a CPU without instructions for it.
	return c.compare(ctx, o, r, tensor.F32, append(ours, engineSide{"", own, native.CPU, tensor.BF16})...)
}

// engineSide is one of ours in a compute dtype.
type engineSide struct {
	name    string // empty: native
	engine  engine.Engine
	device  engine.DeviceID
	compute tensor.DType
}

// target is what a side is held against, and what its outputs may differ by from
// PyTorch's in f32 or in its own dtype.
func (s engineSide) target(theirs tensor.DType, least float64) (harness.Target, float64) {
	tolerance := map[tensor.DType]float64{tensor.F32: 2e-5, tensor.BF16: 4e-2}[s.compute]
	switch {
	case s.name != "":
		return harness.Target{Want: 1.05, IsMax: true}, tolerance
	case s.compute == tensor.F32:
		return harness.Target{Want: least}, tolerance
	case theirs == tensor.BF16:
		return harness.Target{Want: 1}, tolerance
	}
	return harness.Target{Want: 0.9}, tolerance
}

type familyCase struct {
	familyBlock
	model *graph.Model
	path  string // of the weights
	heads int
	torch *pytorch.Process
}

// compare lets PyTorch, in one dtype, and our engines take turns at the block.
func (c familyCase) compare(ctx context.Context, o *harness.Options, r *harness.Report, theirs tensor.DType, ours ...engineSide) error {
	dir, err := os.MkdirTemp(o.Dir, "family-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	sides, blocks := []harness.Side{c.torch.Forward}, []*block{}
	defer func() {
		for _, b := range blocks {
			b.close()
		}
	}()
	for _, s := range ours {
		dims, err := c.model.Request(c.request)
		if err != nil {
			return err
		}
		p, err := graph.Specialise(c.model, dims, s.compute)
		if err != nil {
			return err
		}
		b, err := blockOf(ctx, s.engine, s.device, p, c.run)
		if err != nil {
			return err
		}
		blocks, sides = append(blocks, b), append(sides, b.forward)
		if err := errors.Join(b.set(dir), b.load(ctx, c.path)); err != nil {
			return err
		}
	}
	if err := blocks[0].constants(dir); err != nil {
		return err
	}
	inputs, outputs := blocks[0].shapes()
	load := map[string]any{"op": "load", "block": c.python, "dtype": strings.ToLower(theirs.String()), "weights": c.path, "inputs": inputs, "outputs": outputs, "heads": c.heads}
	for _, request := range []map[string]any{load, {"op": "inputs", "dir": dir}} {
		if err := c.torch.Ask(request, nil); err != nil {
			return err
		}
	}
	times, err := harness.Alternate(ctx, o.Rounds, sides...)
	if err != nil {
		return err
	}
	if err := c.torch.Ask(map[string]any{"op": "outputs", "dir": dir}, nil); err != nil {
		return err
	}
	for i, s := range ours {
		off, err := blocks[i].compare(dir)
		if err != nil {
			return err
		}
		t, tolerance := s.target(theirs, c.least)
		what, ratio := fmt.Sprintf("%s %v ÷ PyTorch's %v", c.python, s.compute, theirs), harness.MedianRatio(times[i+1], times[0])
		if s.name != "" {
			what, ratio = fmt.Sprintf("%s %v, time of the %s ÷ eager", c.python, s.compute, s.name), harness.MedianRatio(times[0], times[i+1])
		}
		r.Figure(what, ratio, t, "%s, PyTorch %s; outputs differ by %.2g", harness.Seconds(harness.Median(times[i+1])), harness.Seconds(harness.Median(times[0])), off)
		if off > tolerance {
			return fmt.Errorf("%s: outputs differ by %.3g, at most %.3g is right", what, off, tolerance)
		}
	}
	return nil
}

// constants writes what a model makes once for all blocks, for the other side.
func (b *block) constants(dir string) error {
	for i, id := range b.segment.Constants {
		raw := b.bindings[len(b.segment.Inputs)+i].Buffer.Host()
		if err := os.WriteFile(filepath.Join(dir, b.segment.Values[id].Name+".bin"), raw, 0o600); err != nil {
			return err
		}
	}
	return nil
}

// shapes are those of inputs and constants by name; outputs take the places of the
// first inputs.
func (b *block) shapes() (inputs map[string]tensor.Shape, outputs []string) {
	inputs = map[string]tensor.Shape{}
	for _, id := range slices.Concat(b.segment.Inputs, b.segment.Constants) {
		inputs[b.segment.Values[id].Name] = b.segment.Values[id].Shape
	}
	for i := range b.segment.Outputs {
		outputs = append(outputs, b.segment.Values[b.segment.Inputs[i]].Name)
	}
	return inputs, outputs
}
