// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/agent/stage"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// releaser is a hosted stage that can be given up without being freed.
type releaser interface {
	hosted
	Release() *stage.Stage
}

// retired is a stage of a replaced or evicted plan. It is no longer served, and holds only
// weights for its successor. stage is nil if it was freed or handed over.
type retired struct{ stage *stage.Stage }

// Release hands the stage to the caller, who must close it.
func (r *retired) Release() *stage.Stage {
	st := r.stage
	r.stage = nil
	return st
}

// Close frees the stage.
func (r *retired) Close() {
	if st := r.Release(); st != nil {
		st.Close()
	}
}

// retire stops serving the stages of a replaced plan and returns those that still hold
// weights. h remains their owner. Stages that cannot be taken over are freed.
func (h *held) retire() (stages []*stage.Stage) {
	for i, s := range h.stages {
		r := &retired{}
		if from, ok := s.(releaser); ok {
			r.stage = from.Release()
		} else {
			s.Close()
		}
		if h.stages[i] = r; r.stage != nil {
			stages = append(stages, r.stage)
		}
	}
	return stages
}

// retireReplaced retires every held plan that is not the wanted one. The coordinator has
// planned with their memory, so the next load must be able to evict them.
func (f *follower) retireReplaced(want map[string]*pb.Plan) (stages []*stage.Stage) {
	for _, name := range slices.Sorted(maps.Keys(f.held)) {
		if h := f.held[name]; !same(want[name], h.plan) && !h.staysInRAM(want[name]) && !h.isResumedBy(want[name]) {
			stages = append(stages, h.retire()...)
		}
	}
	return stages
}

// inheritance is what the load of one stage gets from replaced plans.
type inheritance struct {
	previous *stage.Stage   // see stage.Config.Previous; the load closes it
	outgoing []*stage.Stage // see stage.Config.Outgoing
	strict   bool           // see held.strict
}

// inherit returns the inheritance of the stage with the given index, and removes its
// previous stage from waiting.
func (h *held) inherit(waiting handed, index int) inheritance {
	in := inheritance{previous: waiting.take(index), outgoing: slices.Clone(h.outgoing), strict: h.strict}
	for _, i := range slices.Sorted(maps.Keys(waiting)) {
		in.outgoing = append(in.outgoing, waiting[i])
	}
	return in
}

// fileBytes name what a checkpoint holds.
type fileBytes struct {
	mark string // of the file's state
	sums string // of its bytes, which other files may hold as well; empty: not known
}

// same says whether two checkpoints are known to hold the same.
func (b fileBytes) same(c fileBytes) bool {
	return b.mark == c.mark || b.sums != "" && b.sums == c.sums
}

// handed are stages of an earlier plan, by the stage of the new one that takes
// them over.
type handed map[int]*stage.Stage

// handOver ends what this node serves of the earlier plan. Each stage is kept for that
// of the new plan which has most of its blocks on the same device, if it was read from the
// same bytes; all others are freed.
func (h *held) handOver(seats []store.Seat) handed {
	out := handed{}
	if h.before == nil {
		return out
	}
	was := h.before.indices
	for k, s := range h.before.stages {
		best, most := -1, 0
		r, ok := s.(releaser)
		for _, to := range seats {
			i := to.Index
			if !ok || out[i] != nil || !h.before.bytes.same(h.bytes) || k >= len(was) {
				continue
			}
			if n := common(h.before.plan.Stages[was[k]], h.plan.Stages[i]); n > most {
				best, most = i, n
			}
		}
		if best < 0 {
			s.Close()
			continue
		}
		if st := r.Release(); st != nil {
			out[best] = st
		}
	}
	h.before.stages = nil
	return out
}

// common is how many blocks two stages both have on the same device in the same form. One
// that is shared has its weights in another.
func common(a, b *pb.Stage) int {
	if len(a.Members)+len(b.Members)+len(a.Ranks)+len(b.Ranks) > 0 || a.Device != b.Device || a.Stored != b.Stored || a.Storage != b.Storage || a.Compute != b.Compute {
		return 0
	}
	return int(min(a.FirstBlock+a.Blocks, b.FirstBlock+b.Blocks)) - int(max(a.FirstBlock, b.FirstBlock))
}

// take gives a stage to whoever closes it; nil for none.
func (h handed) take(index int) *stage.Stage {
	st := h[index]
	delete(h, index)
	return st
}

// close frees what nobody took.
func (h handed) close() {
	for _, st := range h {
		st.Close()
	}
}
