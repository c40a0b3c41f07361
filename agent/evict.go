// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/agent/stage"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// staysInRAM reports whether the wanted plan, which may be nil, keeps the held stages in RAM.
func (h *held) staysInRAM(want *pb.Plan) bool {
	return !h.failed && same(want.GetEviction().GetInRam(), h.plan)
}

// evictToRAM moves the stages that the plans want in RAM off their devices. Stages that cannot
// be kept are freed, and their next load reads the file.
func (f *follower) evictToRAM(ctx context.Context, want map[string]*pb.Plan) {
	for name, h := range f.held {
		if h.inRAM || !h.staysInRAM(want[name]) {
			continue
		}
		if err := h.evictToRAM(ctx); err != nil {
			h.close()
			delete(f.held, name)
			f.log.Warn("cannot keep the evicted model in RAM; its next use reads the file", "deployment", name, "error", err)
		} else {
			f.log.Info("stages evicted to RAM", "deployment", name, "epoch", h.plan.Epoch)
		}
		f.forget(ctx, name)
	}
}

func (h *held) evictToRAM(ctx context.Context) error {
	// Stop serving all stages first, so that none is resumed by a late forward.
	var stages []*stage.Stage
	for i, s := range h.stages {
		if r, ok := s.(releaser); ok {
			st := r.Release()
			h.stages[i] = &retired{st}
			stages = append(stages, st)
		}
	}
	if len(stages) < len(h.stages) || slices.Contains(stages, nil) {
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
func (f *follower) copyToRAM(ctx context.Context) {
	for name, h := range f.held {
		for i, s := range h.stages {
			c, ok := s.(interface{ CopyToRAM(context.Context) error })
			if !ok || i >= len(h.indices) || !h.plan.Stages[h.indices[i]].RamCopy {
				continue
			}
			if err := c.CopyToRAM(ctx); err != nil && ctx.Err() == nil {
				f.log.Warn("cannot copy weights to RAM ahead of an eviction", "deployment", name, "error", err)
			}
		}
	}
}

// isResumedBy reports whether a plan, which may be nil, has exactly the held stages. h may be nil.
func (h *held) isResumedBy(p *pb.Plan) bool {
	return h != nil && p.GetDeploymentId() == h.plan.DeploymentId && p.GetResumes() == h.plan.Epoch
}

// resumeStages serves the stages of an evicted plan again, and returns the seats that have to be
// loaded instead. It takes the stages that it serves out of previous.
func (a *Agent) resumeStages(ctx context.Context, h *held, seats []store.Seat, previous handed) []store.Seat {
	for ; len(seats) > 0 && h.before.isResumedBy(h.plan); seats = seats[1:] {
		s := seats[0]
		if previous[s.Index] == nil {
			break
		}
		resumed, err := a.resumeStage(ctx, h.plan, s, previous[s.Index])
		if err != nil {
			a.log.Info("cannot resume the evicted stage; loading it", "deployment", h.plan.Deployment, "stage", s.Index, "error", err)
			break
		}
		delete(previous, s.Index)
		h.stages, h.indices = append(h.stages, resumed), append(h.indices, s.Index)
	}
	return seats
}

// resumeStage brings an evicted stage back to its device and serves it.
func (a *Agent) resumeStage(ctx context.Context, p *pb.Plan, s store.Seat, st *stage.Stage) (hosted, error) {
	_, session, err := a.begin(s.Device)
	if err != nil {
		return nil, err
	}
	if !st.RunsIn(session) {
		return nil, fmt.Errorf("device %s was opened again", s.Device)
	}
	if !p.ByTurns { // else it takes the device when its run begins
		end, err := a.serve.Turn(ctx, p, s.Device)
		if err != nil {
			return nil, err
		}
		defer end()
		if err := st.ReturnFromRAM(ctx, a.serve.Lent(s.Device)); err != nil {
			return nil, err
		}
	}
	return a.serve.Host(p, s.Index, st, session)
}
