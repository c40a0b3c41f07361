// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package trial

import (
	"context"
	"fmt"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/internal/kernels/statecodec"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// CodecBits is the number of bits with which the state codec is tried and measured.
const CodecBits = 3

// CodecResult holds the measurements of the state codec on one device.
type CodecResult struct {
	// Time is the median time to encode and decode all tokens.
	Time time.Duration
	// RelativeError compares the first decoded tile with the portable codec's. It is 0 with IEEE arithmetic.
	RelativeError float64
	// SharesAreEqual is set if two token shares give the same output as one execution.
	SharesAreEqual bool
	// TempBytes is the measured peak of the temporaries. It is 0 on a device that does not report its memory.
	TempBytes tensor.Bytes
	// MemoryFault describes memory that the engine does not account. It is empty if there is none.
	MemoryFault string
}

// MeasureCodec encodes and decodes a random state of more than one tile on a session of the PyTorch
// engine. A nil kernel selects the unfused codec, which has no trial of its own.
func MeasureCodec(ctx context.Context, s engine.Session, k *kernels.Kernel, d tensor.DType, size Size) (r CodecResult, err error) {
	session, ok := s.(torch.KernelSession)
	if !ok {
		return r, fmt.Errorf("cannot measure the state codec on %s, which is not a PyTorch device", s.Device().ID)
	}
	b := newBench(session, newProbe(kernels.State, d, size))
	defer b.free()
	v, err := b.prepare(ctx, k)
	if err != nil {
		return r, err
	}
	c := comparison{bench: b, fused: v, result: &Result{}}
	if r.MemoryFault, err = c.checkMemory(ctx); err != nil {
		return r, err
	}
	if r.RelativeError, err = b.compareWithPortableCodec(ctx); err != nil {
		return r, err
	}
	if r.SharesAreEqual, err = c.sharesAreEqual(ctx, v, graph.StateTileRows); err != nil {
		return r, err
	}
	times, err := b.timeRounds(ctx, v)
	if err != nil {
		return r, err
	}
	r.Time, r.TempBytes = median(times), c.result.TempBytes
	return r, nil
}

// compareWithPortableCodec returns the relative error of the first tile of the last execution's output.
func (b *bench) compareWithPortableCodec(ctx context.Context) (float64, error) {
	tiles := map[string]statecodec.Rows{}
	for name, d := range map[string]tensor.DType{"x": b.probe.dtype, copyName: tensor.F32, outputName: tensor.F32} {
		tile, err := b.readFirstTile(ctx, name, d)
		if err != nil {
			return 0, err
		}
		tiles[name] = statecodec.Rows{F32: tile, Stride: int(b.probe.size.Hidden)}
	}
	codec := statecodec.New(int(b.probe.size.Hidden), CodecBits, statecodec.Portable())
	words, scratch, want := make([]uint32, codec.Words()), make([]float32, codec.ScratchLen()), tiles[copyName]
	codec.Encode(words, tiles["x"], want, graph.StateTileRows, scratch)
	codec.Decode(want, words, want, graph.StateTileRows, scratch)
	return relativeErrorOf(tiles[outputName].F32, want.F32), nil
}

func (b *bench) readFirstTile(ctx context.Context, name string, d tensor.DType) ([]float32, error) {
	tile := make([]float32, graph.StateTileRows*b.probe.size.Hidden)
	n := tensor.Bytes(len(tile) * d.Size())
	host, err := b.session.HostBuffer(n)
	if err != nil {
		return nil, err
	}
	defer host.Free()
	if err := b.session.Wait(ctx, b.session.Copy(host, 0, b.values[name], 0, n)); err != nil {
		return nil, err
	}
	return tile, tensor.ToF32(tile, host.Host(), d)
}
