// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package loader

import (
	"context"
	"errors"
	"slices"

	"github.com/distorch/distorch/agent/stage"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// staysInRAM reports whether the wanted plan, which may be nil, keeps the held stages in RAM.
func (h *Deployment) staysInRAM(want *pb.Plan) bool {
	return !h.failed && samePlan(want.GetEviction().GetInRam(), h.Plan)
}

// evictToRAM moves the stages that the plans want in RAM off their devices. Stages that cannot
// be kept are freed, and their next load reads the file.
func (f *Reconciler) evictToRAM(ctx context.Context, want map[string]*pb.Plan) {
	for name, h := range f.loaded {
		if h.inRAM || !h.staysInRAM(want[name]) {
			continue
		}
		if err := h.evictToRAM(ctx); err != nil {
			h.close()
			delete(f.loaded, name)
			f.Log.Warn("cannot keep the evicted model in RAM; its next use reads the file", "deployment", name, "error", err)
		} else {
			f.Log.Info("stages evicted to RAM", "deployment", name, "epoch", h.Plan.Epoch)
		}
		f.Withdraw(ctx, name)
	}
}

func (h *Deployment) evictToRAM(ctx context.Context) error {
	// Stop serving all stages first, so that none is resumed by a late forward.
	var stages []*stage.Stage
	for i, s := range h.Stages {
		if r, ok := s.(releaser); ok {
			st := r.Release()
			h.Stages[i] = &retired{st}
			stages = append(stages, st)
		}
	}
	if len(stages) < len(h.Stages) || slices.Contains(stages, nil) {
		return errNotEvictable
	}
	for _, st := range stages {
		if err := st.EvictToRAM(ctx); err != nil {
			return err
		}
	}
	h.inRAM = true
	return nil
}

var errNotEvictable = errors.New("a stage that several devices share cannot be evicted to RAM")

// copyToRAM makes the copies of weights that the plans ask for, while the stages serve.
func (f *Reconciler) copyToRAM(ctx context.Context) {
	for name, h := range f.loaded {
		for i, s := range h.Stages {
			c, ok := s.(interface{ CopyToRAM(context.Context) error })
			if !ok || i >= len(h.Indices) || !h.Plan.Stages[h.Indices[i]].RamCopy {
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

// Resume serves the stages of an evicted plan again by calling resume, and returns the
// assignments that must be loaded instead. It removes the resumed stages from previous.
func (h *Deployment) Resume(seats []store.Seat, previous Handover, resume func(store.Seat, *stage.Stage) (Stage, error)) []store.Seat {
	for ; len(seats) > 0 && h.before.isResumedBy(h.Plan); seats = seats[1:] {
		s := seats[0]
		if previous[s.Index] == nil {
			break
		}
		resumed, err := resume(s, previous[s.Index])
		if err != nil {
			break
		}
		delete(previous, s.Index)
		h.Stages, h.Indices = append(h.Stages, resumed), append(h.Indices, s.Index)
	}
	return seats
}
