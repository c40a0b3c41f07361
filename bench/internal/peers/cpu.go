// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package peers compares the CPU engine with eager PyTorch, and the transport with raw TCP and Go's TLS.
//
// Only the command bench imports it.
package peers

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/pytorch"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/weights"
)

const (
	blockScript = "bench/torch_block.py"
	fluxHeads   = 24
)

// blockCase is one block of FLUX.1 dev in one compute dtype.
type blockCase struct {
	name       string // of its method in blockScript
	run        int    // its index in the model's graph
	compute    tensor.DType
	minSpeedUp float64
	tolerance  float64 // of max|a−b| / max|b|
}

// MeasureBlocks compares the blocks of FLUX.1 on the native engine with eager PyTorch, at 512 tokens.
func MeasureBlocks(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	model, err := synthetic.PublishedGraph("flux1-dev")
	if err != nil {
		return err
	}
	command := exec.CommandContext(ctx, o.Python, filepath.FromSlash(blockScript), strconv.Itoa(o.Threads))
	torch, err := pytorch.Start(pytorch.WithThreads(command, o.Threads))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, torch.Close()) }()
	r.Note("PyTorch %s (%s), native %s, %d threads each", torch.Version, torch.CPU, harness.BestISA(), o.Threads)
	cases := []blockCase{{compute: tensor.F32, minSpeedUp: 1.3, tolerance: 2e-5}}
	if harness.BestISA() == isa.AVX512BF16 { // Without these instructions, PyTorch is ten times as slow in bf16.
		cases = append(cases, blockCase{compute: tensor.BF16, tolerance: 4e-2})
	}
	for _, c := range cases {
		for run, name := range []string{"flux_double", "flux_single"} {
			c.name, c.run = name, run
			if err := c.compare(ctx, o, r, model, torch); err != nil {
				return fmt.Errorf("%s in %v: %w", name, c.compute, err)
			}
		}
	}
	return nil
}

// compare times the block on both sides, and returns an error if their outputs differ.
func (c blockCase) compare(ctx context.Context, o *harness.Options, r *harness.Report, model *graph.Model, torch *pytorch.Process) error {
	dir, err := os.MkdirTemp(o.Dir, "block-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	program, err := synthetic.Specialise(model, c.compute, 256, 256, 256)
	if err != nil {
		return err
	}
	e, err := native.New(native.Config{ISA: harness.BestISA(), Threads: o.Threads})
	if err != nil {
		return err
	}
	b, err := blockOf(ctx, e, native.CPU, program, c.run)
	if err != nil {
		return err
	}
	defer b.close()
	if err := c.loadBothSides(ctx, dir, model, b, torch); err != nil {
		return err
	}
	times, err := harness.Alternate(ctx, o.Rounds, torch.Forward, b.forward)
	if err != nil {
		return err
	}
	if err := torch.Ask(map[string]any{"op": "outputs", "dir": dir}, nil); err != nil {
		return err
	}
	difference, err := b.compare(dir)
	if err != nil {
		return err
	}
	r.Figure(fmt.Sprintf("speed-up over PyTorch, %s, %v", c.name, c.compute), harness.MedianRatio(times[1], times[0]), harness.Target{Want: c.minSpeedUp},
		"%s, PyTorch %s; outputs differ by %.2g", harness.Seconds(harness.Median(times[1])), harness.Seconds(harness.Median(times[0])), difference)
	if difference > c.tolerance {
		return fmt.Errorf("the outputs differ by %.3g, and the limit is %.3g", difference, c.tolerance)
	}
	return nil
}

// loadBothSides gives the block and PyTorch equal random weights and inputs, through files in dir.
func (c blockCase) loadBothSides(ctx context.Context, dir string, model *graph.Model, b *block, torch *pytorch.Process) error {
	var entries []safetensors.Entry
	for _, w := range model.Runs[c.run].Block.Weights {
		entries = append(entries, safetensors.Entry{Name: graph.Resolve(w.Name, 0), DType: tensor.BF16, Shape: w.Shape})
	}
	path := filepath.Join(dir, "block.safetensors")
	if err := weights.Write(path, entries); err != nil {
		return err
	}
	if err := errors.Join(b.set(dir), b.load(ctx, path), b.constants(dir)); err != nil {
		return err
	}
	inputs, outputs := b.shapes()
	load := map[string]any{
		"op": "load", "block": c.name, "dtype": strings.ToLower(c.compute.String()),
		"weights": path, "inputs": inputs, "outputs": outputs, "heads": fluxHeads,
	}
	if err := torch.Ask(load, nil); err != nil {
		return err
	}
	return torch.Ask(map[string]any{"op": "inputs", "dir": dir}, nil)
}
