// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kernels

import (
	"context"
	"encoding/binary"
	"math"
	"math/rand/v2"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/tensor"
)

// MeasureQuantised times a block whose weights stay in the file's format and are dequantised for every forward.
func MeasureQuantised(ctx context.Context, o *harness.Options, r *harness.Report) error {
	b, err := newBlock(ctx, "single", tensor.BF16, harness.BestISA(), o.Threads)
	if err != nil {
		return err
	}
	defer b.close()
	if err := b.set(o.Dir); err != nil {
		return err
	}
	if b.weights, err = b.session.Buffer(b.program.PackedBytes()); err != nil {
		return err
	}
	var sides []harness.Side
	for _, d := range []tensor.DType{tensor.I8H256, tensor.Q8_0} {
		weights, raw, err := b.stored(d)
		if err != nil {
			return err
		}
		defer raw.Free()
		sides = append(sides, func(ctx context.Context) (time.Duration, error) {
			began := time.Now()
			packed := b.session.Pack(b.program, b.weights, 0, raw, weights)
			err := b.session.Wait(ctx, b.session.Run(b.program, b.weights, 0, b.scratch, b.bindings, packed))
			return time.Since(began), err
		})
	}
	times, err := harness.Alternate(ctx, o.Rounds, sides...)
	if err != nil {
		return err
	}
	r.Figure("int8 ConvRot ÷ Q8_0, 512 tokens", harness.MedianRatio(times[1], times[0]), harness.Target{Want: 1.1, IsMax: true}, "%s, Q8_0 %s; single block, bf16, %s, %d threads",
		harness.Seconds(harness.Median(times[0])), harness.Seconds(harness.Median(times[1])), harness.BestISA(), o.Threads)
	return nil
}

// stored makes a block's weights with its matrices in a dtype of blocks that
// begin with their scale: random codes, scales of a trained matrix' size.
func (b *block) stored(d tensor.DType) ([]engine.Weight, engine.Buffer, error) {
	random := rand.New(rand.NewPCG(weights.Seed, uint64(d)))
	var weights []engine.Weight
	var size tensor.Bytes
	for _, w := range b.segment.Weights {
		is := tensor.BF16
		if len(w.Shape) > 1 {
			is = d
		}
		n, err := w.Shape.Bytes(is)
		if err != nil {
			return nil, nil, err
		}
		weights = append(weights, engine.Weight{Name: w.Name, DType: is, Shape: w.Shape, Offset: size})
		size += (n + 255) / 256 * 256
	}
	raw, err := b.session.HostBuffer(size)
	if err != nil {
		return nil, nil, err
	}
	for _, w := range weights {
		if w.DType != d {
			continue // zeros
		}
		n, _ := w.Shape.Bytes(d) // was found above
		bytes := raw.Host()[w.Offset:][:n]
		for i := 0; i+8 <= len(bytes); i += 8 {
			binary.LittleEndian.PutUint64(bytes[i:], random.Uint64())
		}
		_, block := d.Block()
		for at := 0; at < len(bytes); at += block {
			if d == tensor.Q8_0 {
				binary.LittleEndian.PutUint16(bytes[at:], 0x0800) // 2^-13
			} else {
				binary.LittleEndian.PutUint32(bytes[at:], math.Float32bits(0x1p-13))
			}
		}
	}
	return weights, raw, nil
}
