// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package loader

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/agent/stage"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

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
func (h *Deployment) retire() (stages []*stage.Stage) {
	h.isRetired = true
	for i, s := range h.Stages {
		r := &retired{}
		if from, ok := s.(Releaser); ok {
			r.stage = from.Release()
		} else {
			s.Close()
		}
		if h.Stages[i] = r; r.stage != nil {
			stages = append(stages, r.stage)
		}
	}
	return stages
}

// retireReplaced retires every held plan that is not the wanted one. The coordinator has
// planned with their memory, so the next load must be able to evict them.
func (f *Reconciler) retireReplaced(want map[string]*pb.Plan) (stages []*stage.Stage) {
	for _, name := range slices.Sorted(maps.Keys(f.loaded)) {
		if h := f.loaded[name]; !h.serves(want[name]) && !h.staysInRAM(want[name]) && !h.isResumedBy(want[name]) {
			stages = append(stages, h.retire()...)
		}
	}
	return stages
}

// Inheritance is what the load of one stage gets from replaced plans.
type Inheritance struct {
	Previous *stage.Stage   // see stage.Config.Previous; the load closes it
	Outgoing []*stage.Stage // see stage.Config.Outgoing
	Strict   bool           // see Deployment.strict
}

// Inherit returns the inheritance of the node's assignment with the given position, and removes its
// previous stage from waiting.
func (h *Deployment) Inherit(waiting Handover, index int) Inheritance {
	in := Inheritance{Previous: waiting.take(index), Outgoing: slices.Clone(h.outgoing), Strict: h.strict}
	for _, i := range slices.Sorted(maps.Keys(waiting)) {
		in.Outgoing = append(in.Outgoing, waiting[i])
	}
	return in
}

// Handover holds stages of the previous plan, by the position of the assignment that takes over their
// weights among those of this node.
type Handover map[int]*stage.Stage

// HandOver stops serving the previous plan. Each old stage goes to the new stage that shares the
// most blocks with it on the same device, if both read the same bytes. The other stages are freed.
func (h *Deployment) HandOver(seats []store.Seat) Handover {
	out := Handover{}
	if h.before == nil {
		return out
	}
	was := h.before.Seats
	for k, s := range h.before.Stages {
		best, most := -1, 0
		r, ok := s.(Releaser)
		for i, to := range seats {
			if !ok || out[i] != nil || !h.readsSameBytes(h.before) || k >= len(was) {
				continue
			}
			if n := h.sharedBlocks(was[k].Stage, to.Stage); n > most {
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
	h.before.Stages = nil
	return out
}

// readsSameBytes reports whether every file that both deployments read is known to be unchanged.
func (h *Deployment) readsSameBytes(other *Deployment) bool {
	for id, version := range h.Versions {
		if was, ok := other.Versions[id]; ok && !was.Same(version) {
			return false
		}
	}
	return true
}

// sharedBlocks counts the blocks that two stages hold on the same device in the same form.
// Tensor-parallel stages share none. Another block table numbers its blocks
// differently, so two such stages count as sharing at least one, and the load compares their weights.
func (h *Deployment) sharedBlocks(a, b *pb.Stage) int {
	if isTensorParallel(a) || isTensorParallel(b) || a.Device != b.Device || a.Stored != b.Stored || a.Storage != b.Storage || a.Compute != b.Compute {
		return 0
	}
	n := int(min(a.FirstBlock+a.Blocks, b.FirstBlock+b.Blocks)) - int(max(a.FirstBlock, b.FirstBlock))
	if h.Plan.Graph != h.before.Plan.Graph {
		return max(n, 1)
	}
	return n
}

func isTensorParallel(s *pb.Stage) bool { return len(s.Ranks) > 0 || s.Split == store.SplitWeights }

// take removes and returns a stage, which the caller must close. It returns nil if there is none.
func (h Handover) take(index int) *stage.Stage {
	st := h[index]
	delete(h, index)
	return st
}

// Close frees the stages that were not taken over.
func (h Handover) Close() {
	for _, st := range h {
		st.Close()
	}
}
