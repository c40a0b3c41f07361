// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kernels

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"strings"

	"golang.org/x/sys/cpu"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/peak"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// MeasureInt8 compares blocks whose layers are multiplied as int8 codes with the same weights dequantised to
// bf16.
func MeasureInt8(ctx context.Context, o *harness.Options, r *harness.Report) error {
	want, why := int8Target()
	r.Note("hidden %d, %d tokens, %d threads, native %s, %s; rates are per second of CPU time", synthetic.BlockHidden,
		synthetic.BlockText+synthetic.BlockPixels/16*synthetic.BlockPixels/16, o.Threads, harness.BestISA(), why)
	for _, kind := range []string{"single", "double"} {
		if err := int8Figure(ctx, o, r, kind, want); err != nil {
			return fmt.Errorf("%s block: %w", kind, err)
		}
	}
	return nil
}

// int8Target is how many times as fast int8 is to be on this CPU.
func int8Target() (want float64, why string) {
	switch {
	case harness.BestISA() >= isa.AVX512 && cpu.X86.HasAVX512VNNI:
		return 1.6, "VNNI"
	case peak.Halves():
		return 0.85, "no VNNI, 256 bits in halves"
	}
	return 1.3, "no VNNI"
}

func int8Figure(ctx context.Context, o *harness.Options, r *harness.Report, kind string, want float64) error {
	var blocks [2]*block
	for i := range blocks {
		b, err := openInt8Block(ctx, kind, o.Threads, i == 1)
		if err != nil {
			return err
		}
		defer b.close()
		if err := b.set(o.Dir); err != nil {
			return err
		}
		blocks[i] = b
	}
	wide, codes := blocks[0], blocks[1]
	times, err := harness.Alternate(ctx, o.Rounds, byCPU(wide.forward), byCPU(codes.forward))
	if err != nil {
		return err
	}
	off, err := codes.differ(wide)
	if err != nil {
		return err
	}
	rate := func(i int) float64 {
		return wide.flops() * float64(o.Threads) / harness.Median(times[i]).Seconds() / 1e9
	}
	r.Figure(kind+" block, int8 ÷ bf16", harness.MedianRatio(times[1], times[0]), harness.Target{Want: want}, "%.0f and %.0f GOP/s; outputs differ by %.2g", rate(1), rate(0), off)
	if off > 0.05 {
		return fmt.Errorf("outputs differ by %.3g, at most 0.05 is right", off)
	}
	return nil
}

// openInt8Block is a block in bf16 whose matrices, but for the modulation's, are
// int8 codes: multiplied as such, or expanded.
func openInt8Block(ctx context.Context, kind string, threads int, codes bool) (_ *block, err error) {
	e, err := native.New(native.Config{ISA: harness.BestISA(), Threads: threads})
	if err != nil {
		return nil, err
	}
	b := &block{}
	if b.session, err = e.Open(ctx, native.CPU); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			b.close()
		}
	}()
	p, err := synthetic.Specialise(synthetic.FluxGraph(synthetic.BlockHidden, synthetic.BlockHeads, 1, 1), tensor.BF16, synthetic.BlockPixels, synthetic.BlockPixels, synthetic.BlockText)
	if err != nil {
		return nil, err
	}
	launch := graph.Launch{Segment: p.Runs[runOf(kind)].Block}
	stored := func(_ int, w graph.WeightID) tensor.DType {
		if x := launch.Segment.Weights[w]; len(x.Shape) == 2 && !strings.Contains(x.Name, "mod") {
			return tensor.I8H256
		}
		return tensor.BF16
	}
	if b.segment = launch.Segment; codes {
		b.segment = graph.Int8([]graph.Launch{launch}, stored)[0].Segment
	}
	if b.program, err = b.session.Compile(ctx, b.segment); err != nil {
		return nil, err
	}
	if b.scratch, err = b.session.Buffer(b.program.Scratch()); err != nil {
		return nil, err
	}
	if err := b.bind(p); err != nil {
		return nil, err
	}
	return b, b.loadInt8(ctx, stored)
}

// loadInt8 packs weights that are made up.
func (b *block) loadInt8(ctx context.Context, stored func(int, graph.WeightID) tensor.DType) error {
	var all []engine.Weight
	size := tensor.Bytes(0)
	for i, w := range b.segment.Weights {
		d := stored(0, graph.WeightID(i))
		n, err := w.Shape.Bytes(d)
		if err != nil {
			return err
		}
		all = append(all, engine.Weight{Name: graph.Resolve(w.Name, 0), DType: d, Shape: w.Shape, Offset: size})
		size += graph.Aligned(n)
	}
	raw, err := b.session.Buffer(size)
	if err != nil {
		return err
	}
	defer raw.Free()
	for _, w := range all {
		n, _ := w.Shape.Bytes(w.DType) // as above
		dst := raw.Host()[w.Offset:][:n]
		if w.DType == tensor.BF16 {
			weights.Fill(dst, safetensors.Entry{Name: w.Name, DType: w.DType, Shape: w.Shape}, weights.Seed, 0)
			continue
		}
		fillInt8(dst, w)
	}
	if b.weights, err = b.session.Buffer(b.program.PackedBytes()); err != nil {
		return err
	}
	return b.session.Wait(context.WithoutCancel(ctx), b.session.Pack(b.program, b.weights, 0, raw, all))
}

// fillInt8 writes blocks of random codes with a scale for each row.
func fillInt8(dst []byte, w engine.Weight) {
	codes, bytes := w.DType.Block()
	key := weights.Stream(w.Name, weights.Seed)
	factor, _ := weights.Spread(w.Name, w.Shape)
	scale := math.Float32bits(factor / 127)
	for i := range len(dst) / bytes {
		at := dst[i*bytes:][:bytes]
		binary.LittleEndian.PutUint32(at, scale)
		for k := range codes {
			at[4+k] = byte(int8(127 * weights.Uniform(weights.Mix(key, uint64(i*codes+k)))))
		}
	}
}

// differ is the largest max|a−b|/max|b| over the outputs of two blocks in bf16.
func (b *block) differ(from *block) (worst float64, err error) {
	for i := range b.segment.Outputs {
		at := len(b.segment.Inputs) + len(b.segment.Constants) + i
		var v [2][]float32
		for k, x := range []*block{b, from} {
			host := x.bindings[at].Buffer.Host()
			v[k] = make([]float32, len(host)/2)
			if err := tensor.ToF32(v[k], host, tensor.BF16); err != nil {
				return 0, err
			}
		}
		worst = max(worst, relative(v[0], v[1]))
	}
	return worst, nil
}
