// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package native

import (
	"fmt"

	"github.com/distorch/distorch/agent/engine/native/internal/statekernels"
	"github.com/distorch/distorch/internal/kernels/statecodec"
	"github.com/distorch/distorch/model/graph"
)

// codeState compiles state_encode or state_decode. Each worker takes whole tiles.
func (p *program) codeState(st *graph.Step) (func(*frame) error, error) {
	isEncode := st.Op == graph.OpStateEncode
	codesID, baseID, stateID := st.In[0], st.In[1], st.Out[0]
	if isEncode {
		codesID, stateID = stateID, codesID
	}
	shape, codes := p.segment.Values[baseID].Shape, &p.segment.Values[codesID]
	batch, length := int(shape[0]), int(shape[1])
	tiles := (length + graph.StateTileRows - 1) / graph.StateTileRows
	if batch*tiles == 0 {
		return func(*frame) error { return nil }, nil
	}
	codec := statecodec.New(int(shape[2]), st.Attrs.Bits, statekernels.Select(p.session.engine.cfg.ISA))
	if int(codes.Shape[1]) != tiles || int(codes.Shape[2]) != codec.Words() {
		return nil, fmt.Errorf("codes %s have shape %v, but a state of shape %v needs %d tiles of %d words", codes.Name, codes.Shape, shape, tiles, codec.Words())
	}
	p.needScratch(4 * codec.ScratchLen() * p.session.pool.Workers())
	codesData, base, state := p.data(codesID), p.viewStateRows(baseID), p.viewStateRows(stateID)
	return func(f *frame) error {
		f.pool.Do(batch*tiles, func(worker, i int) {
			item, tile := i/tiles, i%tiles
			first := tile * graph.StateTileRows
			rows := min(graph.StateTileRows, length-first)
			words := elements[uint32](codesData(f))[item*int(codes.Place.Strides[0])+tile*int(codes.Place.Strides[1]):]
			scratch := elements[float32](f.scratch)[worker*codec.ScratchLen():]
			if isEncode {
				codec.Encode(words, state(f, item, first), base(f, item, first), rows, scratch)
			} else {
				codec.Decode(state(f, item, first), words, base(f, item, first), rows, scratch)
			}
		})
		return nil
	}, nil
}

// viewStateRows returns a function that views a value [B,S,D] from one row of a batch item on.
func (p *program) viewStateRows(id graph.ValueID) func(f *frame, item, row int) statecodec.Rows {
	data, strides, isF32 := p.data(id), p.segment.Values[id].Place.Strides, p.isF32(id)
	return func(f *frame, item, row int) statecodec.Rows {
		stride := int(strides[1])
		at := item*int(strides[0]) + row*stride
		if isF32 {
			return statecodec.Rows{F32: elements[float32](data(f))[at:], Stride: stride}
		}
		return statecodec.Rows{BF16: elements[uint16](data(f))[at:], Stride: stride}
	}
}
