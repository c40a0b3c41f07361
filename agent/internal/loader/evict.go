// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package loader

import (
	"context"
	"errors"
	"math"
	"slices"

	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// staysInRAM reports whether the wanted plan, which may be nil, keeps the held stages in RAM.
func (h *Deployment) staysInRAM(want *pb.Plan) bool {
	return !h.failed && h.serves(want.GetEviction().GetInRam())
}

// evictToRAM moves the stages that the plans want in RAM off their devices, except the weights that they
// may retain. Stages that cannot be kept are freed, and their next load reads the file. A deployment's
// report stays until its devices are free, because a request to free memory waits for that.
func (f *Reconciler) evictToRAM(ctx context.Context, want map[string]*pb.Plan) {
	for name, h := range f.loaded {
		p := want[name]
		if !h.staysInRAM(p) || h.evictedBy == p.Epoch {
			continue
		}
		h.evictedBy = p.Epoch
		retained, err := h.evictToRAM(ctx, p.Eviction.InRam)
		if err != nil {
			h.close()
			delete(f.loaded, name)
			f.Log.Warn("cannot keep the evicted model in RAM; its next use reads the file", "deployment", name, "error", err)
		} else {
			f.Log.Info("stages evicted to RAM", "deployment", name, "epoch", h.Plan.Epoch, "retained_bytes", retained)
		}
		if retained == 0 {
			f.Withdraw(ctx, name)
		}
	}
}

// evictToRAM evicts the stages within the limits of a plan that has them, and returns the most bytes that
// stay on their devices.
func (h *Deployment) evictToRAM(ctx context.Context, limits *pb.Plan) (retained uint64, err error) {
	// Stop serving all stages first, so that none is resumed by a late forward.
	var stages []*stage.Stage
	for i, s := range h.Stages {
		if r, ok := s.(Releaser); ok {
			st := r.Release()
			h.Stages[i] = &retired{st}
			stages = append(stages, st)
		}
	}
	if len(stages) < len(h.Stages) || slices.Contains(stages, nil) {
		return 0, errNotEvictable
	}
	for i, st := range stages {
		s := limits.Stages[h.Seats[i].Index]
		if err := evictStage(ctx, st, s); err != nil {
			return 0, err
		}
		retained += s.RetainedBytes
	}
	return retained, nil
}

func evictStage(ctx context.Context, st *stage.Stage, s *pb.Stage) error {
	st.LimitRAMCopies(tensor.Bytes(s.UncopiedBytes))
	switch {
	case s.RetainedBytes == 0 && s.UncopiedBytes == 0:
		return st.EvictToRAM(ctx)
	case s.RetainedBytes >= s.GetForecast().GetRamCopyBytes(): // the engine may pad the weights more than forecast
		return st.EvictPartly(ctx, math.MaxInt64)
	}
	return st.EvictPartly(ctx, tensor.Bytes(s.RetainedBytes))
}

var errNotEvictable = errors.New("a tensor-parallel stage cannot be evicted to RAM")

// copyToRAM makes the copies of weights that the plans ask for, while the stages serve.
func (f *Reconciler) copyToRAM(ctx context.Context) {
	for name, h := range f.loaded {
		for i, s := range h.Stages {
			c, ok := s.(RAMCopier)
			if !ok || i >= len(h.Seats) || !h.Plan.Stages[h.Seats[i].Index].RamCopy {
				continue
			}
			if err := c.CopyToRAM(ctx); err != nil && ctx.Err() == nil {
				f.Log.Warn("cannot copy weights to RAM ahead of an eviction", "deployment", name, "error", err)
			}
		}
	}
}

// isResumedBy reports whether a plan, which may be nil, has exactly the held stages. h may be nil.
func (h *Deployment) isResumedBy(p *pb.Plan) bool {
	return h != nil && p.GetDeploymentId() == h.Plan.DeploymentId && p.GetResumes() == h.Plan.Epoch
}

// canResume reports whether an assignment can run a held stage as it is. A member of a group is loaded
// again, and takes over the weights.
func (h *Deployment) canResume(s store.Seat) bool {
	return !h.isRetired && len(s.Members) == 0 && slices.ContainsFunc(h.Seats, func(held store.Seat) bool {
		return len(held.Members) == 0 && hasSameBlocks(held, s)
	})
}

// Resume serves the stages of an evicted plan again by calling resume, and returns the
// assignments that must be loaded instead. It removes the resumed stages from previous.
func (h *Deployment) Resume(seats []store.Seat, previous Handover, resume func(store.Seat, *stage.Stage) (Stage, error)) []store.Seat {
	for ; len(seats) > 0 && h.before.isResumedBy(h.Plan); seats = seats[1:] {
		s, i := seats[0], len(h.Stages)
		if previous[i] == nil || !h.before.canResume(s) {
			break
		}
		resumed, err := resume(s, previous[i])
		if err != nil {
			break
		}
		delete(previous, i)
		h.Stages, h.Seats = append(h.Stages, resumed), append(h.Seats, s)
	}
	return seats
}
