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

// resumeStages serves the stages of an evicted plan again, and returns the seats that have to be
// loaded instead. It takes the stages that it serves out of previous.
func (a *Agent) resumeStages(ctx context.Context, h *Deployment, seats []store.Seat, previous Handover) []store.Seat {
	for ; len(seats) > 0 && h.before.isResumedBy(h.Plan); seats = seats[1:] {
		s := seats[0]
		if previous[s.Index] == nil {
			break
		}
		resumed, err := a.resumeStage(ctx, h.Plan, s, previous[s.Index])
		if err != nil {
			a.log.Info("cannot resume the evicted stage; loading it", "deployment", h.Plan.Deployment, "stage", s.Index, "error", err)
			break
		}
		delete(previous, s.Index)
		h.Stages, h.Indices = append(h.Stages, resumed), append(h.Indices, s.Index)
	}
	return seats
}

// resumeStage brings an evicted stage back to its device and serves it.
func (a *Agent) resumeStage(ctx context.Context, p *pb.Plan, s store.Seat, st *stage.Stage) (Stage, error) {
	_, session, err := a.prepareDevice(s.Device)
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
