// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/statetable"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// states holds the caches of a causal model. They outlive runs, and are lost with the workspace. Only
// forwards use them, one at a time.
type states struct {
	table  *statetable.Table
	blocks []cacheMemory // by launch
	users  []*Run        // by slot: the run of the latest forward
	slot   int           // of the forward in progress
}

// cacheMemory holds one block's caches for all slots.
type cacheMemory struct {
	buffer engine.Buffer
	stride tensor.Bytes // between slots; 0 if nothing is retained
}

// newStates allocates empty caches with take. It returns nil for a model without caches.
func (st *Stage) newStates(take func(tensor.Bytes) engine.Buffer) *states {
	p := st.cfg.Program
	if !p.Model.HasCaches() {
		return nil
	}
	count := footprint.CacheCount(p)
	s := &states{table: statetable.New(count), users: make([]*Run, count)}
	transient := cacheMemory{buffer: take(st.footprint().TransientBytes())}
	for i := range st.launches {
		memory, block := transient, st.launches[i].Block
		if n := footprint.RetainedBytes(p, block); n > 0 {
			memory = cacheMemory{take(n), p.CacheBytes(block)}
		}
		s.blocks = append(s.blocks, memory)
	}
	return s
}

// locateCache returns the start of cache k of launch i for the forward in progress. Offsets are those of
// the workload, so that they are the same for chunks of any length.
func (st *Stage) locateCache(i, k int) (engine.Buffer, tensor.Bytes) {
	s := st.work.states
	offset := tensor.Bytes(s.slot) * s.blocks[i].stride
	for _, c := range st.launches[i].Caches[:k] {
		offset += c.Bytes()
	}
	return s.blocks[i].buffer, offset
}

// cacheBinding binds the input or the output of cache k of launch i. Both are the same memory.
func (r *Run) cacheBinding(i, k int, id graph.ValueID) engine.Binding {
	buffer, offset := r.stage.locateCache(i, k)
	return engine.Binding{Name: r.launches[i].Segment.Values[id].Name, Buffer: buffer, Offset: offset}
}

// forwardWithState runs a forward on the state that its header names.
//
// The sender may overwrite the input of a forward as soon as it is stopped. Neither its header nor its
// chunk can be trusted then, so Stop is checked after each has been read.
func (r *Run) forwardWithState(ctx context.Context, f Forward) (res Result, err error) {
	st, s := r.stage, r.stage.work.states
	use, err := r.describeUse(f)
	if f.isStopped() {
		return res, ErrStopped
	}
	if err != nil {
		return res, fmt.Errorf("%w: %w", statetable.ErrInvalid, err)
	}
	st.drain(&st.issued) // a cancelled forward may still use the programs and the output region
	access, err := s.table.Begin(use, func(slot int) bool { return !s.users[slot].isClosed.Load() })
	if err != nil {
		return res, err
	}
	s.slot, s.users[access.Slot] = access.Slot, r
	if err := r.prepareCaches(ctx, f, access, use.Frames); err != nil {
		s.table.Drop(access.Slot)
		return res, fmt.Errorf("update cache %x: %w", use.Cache, err)
	}
	if err := r.selectPast(ctx, int64(use.Past)); err != nil {
		return res, err
	}
	if res, err = r.forwardWithStepCache(ctx, f); err != nil {
		return res, err
	}
	if f.isStopped() {
		return res, ErrStopped
	}
	s.table.Finish(access.Slot, use)
	res.Program = r.program
	return res, nil
}

// describeUse reads a forward's header from its input region, and adds the run's dimensions.
func (r *Run) describeUse(f Forward) (use statetable.Forward, err error) {
	p := r.request
	parameter := func(name string) int64 {
		for _, d := range p.Model.Dims {
			if d.Request == name {
				return p.Dims[d.Name] * d.Unit
			}
		}
		return 0
	}
	use.Geometry = statetable.Geometry{Width: parameter("width"), Height: parameter("height"), Sink: parameter(causal.Sink), Window: parameter(causal.Window)}
	_, use.HasPositions = p.Dims[graph.PastDim]
	use.Frames = math.MaxInt64
	for i := range p.Runs {
		for _, c := range p.Runs[i].Caches {
			use.Frames = min(use.Frames, c.Chunk) // later blocks of a decoder have several frames per latent frame
		}
	}
	// Validation guarantees that the value exists.
	v := r.input.Values[slices.IndexFunc(r.input.Values, func(v graph.Tensor) bool { return v.Name == graph.HeaderInput || v.Name == graph.HeaderTravel })]
	use.Header, err = causal.ParseHeader(r.stage.Inputs[f.Slot].Host()[v.Place.Offset:][:v.Bytes])
	return use, err
}

// prepareCaches clears a new cache, or moves a committed chunk into the window. chunk is the run's number
// of latent frames. It waits for the copies even if ctx ends, because the table already counts on them.
func (r *Run) prepareCaches(ctx context.Context, f Forward, a statetable.Access, chunk int64) error {
	st := r.stage
	var last engine.Event
	zeros := st.Outputs[f.Slot] // unused until the forward ends
	if a.IsNew {
		clear(zeros.Host()[:min(zeros.Bytes(), zeroSeedBytes)])
	}
	for i := range r.launches {
		for k, c := range r.launches[i].Caches {
			buffer, offset := st.locateCache(i, k)
			size := func(frames int64) tensor.Bytes { return tensor.Bytes(frames) * c.FrameBytes }
			if a.IsNew && c.Zeroed {
				last = st.fillWithZeros(buffer, offset, size(c.First+c.Last), zeros, last)
			}
			for _, m := range statetable.Moves(c, a.After*c.Chunk/chunk, a.Append*c.Chunk/chunk) {
				last = st.session.Copy(buffer, offset+size(m.To), buffer, offset+size(m.From), size(m.Frames), last)
			}
		}
	}
	r.recordEvent(last)
	return st.session.Wait(context.WithoutCancel(ctx), last)
}

// zeroSeedBytes is the most that fillWithZeros copies from the host.
const zeroSeedBytes = 256 * tensor.KiB

// fillWithZeros clears n bytes of device memory. Engines have no such operation, so it copies the start of
// a cleared host buffer, and then doubles the cleared range.
func (st *Stage) fillWithZeros(b engine.Buffer, offset, n tensor.Bytes, zeros engine.Buffer, last engine.Event) engine.Event {
	filled := min(n, zeros.Bytes(), zeroSeedBytes)
	last = st.session.Copy(b, offset, zeros, 0, filled, last)
	for ; filled < n; filled *= 2 {
		last = st.session.Copy(b, offset+filled, b, offset, min(filled, n-filled), last)
	}
	return last
}
