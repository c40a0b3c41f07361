// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent/donor"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/gpumemory"
	"github.com/distorch/distorch/agent/internal/loader"
	"github.com/distorch/distorch/agent/internal/modelfiles"
	"github.com/distorch/distorch/agent/internal/planmodel"
	"github.com/distorch/distorch/agent/weights"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// followPlans loads and frees stages as the plans change. When ctx ends it frees all stages.
func (a *Agent) followPlans(ctx context.Context) error {
	r := loader.New(loader.Config{
		NodeID: a.ID(), Incarnation: a.node.Incarnation(), NodeName: a.cfg.Credentials.Self().Name, Log: a.log, Events: a.cfg.Events,
		Load: a.load, Report: a.reportState, Withdraw: a.withdrawState, Check: a.checkStages, Failure: failure, OnFreed: a.retryInvarianceChecks,
		OnPlans: func(all map[string]*pb.Plan) {
			a.memory.SetConverging(true)
			a.memory.Plans(all)
			a.files.SetPlans(all)
		},
		OnConverged: func() { a.memory.SetConverging(false) },
		OnHeld: func(held []*pb.Plan) {
			a.models.Tensors.Drop(func(id string) bool {
				return !slices.ContainsFunc(held, func(p *pb.Plan) bool { return planmodel.ReadsFile(p, id) })
			})
		},
	})
	defer a.models.Tensors.Clear()
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		return store.Watch(ctx, a.cfg.Store, store.Plans(), func(c store.Change[*pb.Plan]) error {
			r.Update(c)
			return nil
		})
	})
	g.Go(func() error { return a.recoverDevices(ctx, r.Wake) })
	g.Go(func() error {
		a.models.Tensors.Backfill(ctx, a.files.AwaitIdleDisk)
		return nil
	})
	g.Go(func() error {
		r.Run(ctx)
		return nil
	})
	return g.Wait()
}

// forgetPlans withdraws the states of the stages that a pause has freed. It does not wait for an unreachable etcd,
// from which the lease deletes them later.
func (a *Agent) forgetPlans(ctx context.Context) {
	a.memory.SetConverging(false)
	a.files.SetPlans(nil)
	a.recheckStages() // Lost devices are reopened after the pause.
	ctx, cancel := context.WithTimeout(ctx, announceTimeout)
	defer cancel()
	for _, u := range a.devices {
		if u.unmetPlan.Load() > 0 { // The GPU is the owner's now.
			a.publishShortage(ctx, u, 0, gpumemory.Shortage{})
		}
	}
	for key := range a.reported.Range {
		if name, ok := key.(string); ok {
			a.withdrawState(ctx, name)
		}
	}
}

// failure converts an error into a status report that names the device, file or donor at fault.
func failure(err error) *pb.Observed {
	// A path in the message may be no UTF-8, which no record takes.
	o := &pb.Observed{State: pb.Observed_FAILED, Message: strings.ToValidUTF8(err.Error(), "\ufffd")}
	if d, ok := errors.AsType[*deviceError](err); ok {
		o.Device = string(d.device)
	}
	if o.Refused = errors.Is(err, engine.ErrRefused); o.Refused {
		o.Device = "" // the graph is at fault
	}
	if _, ok := errors.AsType[*notInvariantError](err); ok {
		o.Unlike = true
	}
	if f, ok := errors.AsType[*modelfiles.FileError](err); ok {
		o.File = f.Mark
	}
	if n, ok := errors.AsType[*weights.NobodyError](err); ok {
		o.File = store.CopiedFile(n.Model)
	}
	if d, ok := errors.AsType[*donor.Error](err); ok {
		o.Device, o.Donor = "", d.Culprit()
	}
	return o
}

// reportState records the state of a deployment on this node.
func (a *Agent) reportState(ctx context.Context, p *pb.Plan, o *pb.Observed) {
	o.Deployment, o.DeploymentId, o.Node, o.Epoch, o.Incarnation = p.Deployment, p.DeploymentId, a.ID(), p.Epoch, a.node.Incarnation()
	if o.State == pb.Observed_READY {
		o.AccountPeakBytes, o.HostPeakBytes = a.peaks(p)
		o.LoadedFile, o.LoadedSums = a.files.InUse.Loaded(p)
	}
	a.reported.Store(loader.NameOf(p), nil)
	key := store.ObservedKey(loader.NameOf(p), a.ID())
	var err error
	if o.State == pb.Observed_READY && p.Relieves == 0 { // the next one is loaded meanwhile
		err = store.SetLeased(a.lease, key, o)
	} else {
		err = store.PutLeased(ctx, a.lease, key, o)
	}
	if err != nil && ctx.Err() == nil {
		a.log.Warn("cannot report a deployment's state", "deployment", p.Deployment, "error", err)
	}
}

// peaks returns the sum of the peak memory of the plan's devices on this node, and the peak of
// their host memory.
func (a *Agent) peaks(p *pb.Plan) (devices, host uint64) {
	seen := map[string]bool{}
	for _, own := range loader.OwnSeats(p, a.ID(), a.node.Incarnation()) {
		for _, name := range loader.DevicesOf(own) {
			s, err := a.session(name)
			if err != nil || seen[name] {
				continue
			}
			seen[name] = true
			_, peak, _ := s.Account()
			devices += uint64(peak)
			if !s.Device().Unified {
				_, peak, _ := s.HostAccount()
				host = max(host, uint64(peak))
			}
		}
	}
	return devices, host
}

func (a *Agent) withdrawState(ctx context.Context, deployment string) {
	a.reported.Delete(deployment)
	if err := store.DeleteLeased(ctx, a.lease, store.ObservedKey(deployment, a.ID())); err != nil && ctx.Err() == nil {
		a.log.Warn("cannot withdraw a deployment's state", "deployment", deployment, "error", err)
	}
}
