// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/loader"
	"github.com/distorch/distorch/agent/internal/planmodel"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// load loads this node's stages of a plan and begins to serve them.
func (a *Agent) load(ctx context.Context, h *loader.Deployment) (err error) {
	p := h.Plan
	model, err := a.models.Open(ctx, p)
	if err != nil {
		return err
	}
	defer func() {
		if err = model.Close(err); err != nil { // a file may have changed while it was read
			a.models.Tensors.Drop(func(id string) bool { return planmodel.ReadsFile(p, id) })
		}
	}()
	h.Versions = model.Versions
	report, stop := a.startProgress(ctx, p, model)
	defer stop()
	seats := loader.OwnSeats(p, a.ID(), a.node.Incarnation())
	if err := a.models.OpenUploads(ctx, p, model, seats); err != nil {
		return err
	}
	defer a.serve.Occupy()()
	a.rates.Wait()
	a.kernels.Wait()
	release, err := a.acquireForLoad(ctx, seats)
	if err != nil {
		return err
	}
	defer release()
	defer a.beginLoad(ctx)()
	previous := h.HandOver(seats)
	defer previous.Close()
	a.obtainPlannedMemory(ctx, seats) // The previous plan's memory no longer counts as planned.
	resume := func(s store.Seat, st *stage.Stage) (loader.Stage, error) {
		resumed, err := a.resumeStage(ctx, p, s, st)
		if err != nil {
			a.log.Info("cannot resume the evicted stage; loading it", "deployment", p.Deployment, "stage", s.Index, "error", err)
		}
		return resumed, err
	}
	for _, s := range h.Resume(seats, previous, resume) {
		hosted, err := a.loadStage(ctx, p, s, model, h.Inherit(previous, len(h.Stages)), report)
		if err != nil {
			return fmt.Errorf("stage %d of %s: %w", s.Index, p.Deployment, err)
		}
		h.Stages, h.Seats = append(h.Stages, hosted), append(h.Seats, s)
	}
	return model.Checkpoint.Stamp.Check() // nothing changed while it was read
}

// computeInt8 selects integer matrix multiplication for int8 layers.
const computeInt8 = "int8"

// loadStage loads one stage of a plan and begins to serve it.
func (a *Agent) loadStage(
	ctx context.Context, p *pb.Plan, s store.Seat, model *planmodel.Model, from loader.Inheritance, report func(done, total tensor.Bytes),
) (_ loader.Stage, err error) {
	if from.Previous != nil {
		defer from.Previous.Close() // in case that no load begins
	}
	u, session, err := a.prepareDevice(s.Device)
	if err != nil {
		return nil, err
	}
	if err := a.kernels.CheckStage(ctx, s, p.Dtype); err != nil {
		a.handleFailure(s.Device, err)
		return nil, err
	}
	tiers, err := a.tiers(p, s)
	if err != nil {
		return nil, err
	}
	fit, err := offload.ParseFit(p.Fit)
	if err != nil {
		return nil, err
	}
	if from.Strict {
		fit = offload.Strict
	}
	if c := s.Compute; c != "" && c != computeInt8 {
		return nil, fmt.Errorf("this agent does not support the compute mode %q; update it", c)
	}
	cfg := stage.Config{
		Session: session, Checkpoint: model.Checkpoint, Program: model.Program, Recorded: model.Table,
		FirstBlock: int(s.FirstBlock), Blocks: int(s.Blocks), Head: s.Head, Tail: s.Tail,
		Stored: s.Stored, Slots: int(s.Slots), InFlight: int(p.Workload.GetInFlight()),
		Tiers: tiers, Ring: int(s.Ring), Storage: s.Storage, Int8: s.Compute == computeInt8, Kernels: s.Kernels, Fit: fit, Reserve: a.reserveOf(u),
		Keeper: &a.stepCaches, Lent: func() tensor.Bytes { return a.serve.UnusedLoan(s.Device) },
		Turns: p.Pair != "", Aside: s.Aside, KeepRAMCopies: s.RamCopy || s.Aside,
		Previous: from.Previous, Outgoing: from.Outgoing, Progress: report, Log: a.log,
	}
	end, err := a.takeTurn(ctx, p, s, &cfg)
	if err != nil {
		return nil, u.fault(err)
	}
	defer end()
	if len(s.Members)+len(s.Ranks) > 0 {
		for _, st := range from.Outgoing { // a shared stage allocates before stage.Load can evict
			if st.Retire(); len(s.Ranks) > 0 || st.RunsIn(session) {
				st.Close()
			}
		}
		load := a.loadMember
		if len(s.Members) == 0 {
			load = a.loadRanks
		}
		h, err := load(ctx, p, s, cfg)
		if err != nil {
			a.handleFailure(s.Device, err)
			u = a.deviceAtFault(u, err)
			return nil, u.fault(u.tracker().Explain(err))
		}
		return h, nil
	}
	st, err := stage.Load(ctx, cfg)
	if err != nil {
		a.handleFailure(s.Device, err)
		return nil, u.fault(u.tracker().Explain(err))
	}
	h, err := a.serve.Host(p, s.Index, st, session)
	if err != nil {
		st.Close()
		return nil, err
	}
	return h, nil
}

// takeTurn acquires a device for a load, until end is called. For the second model of a pair, it leaves that
// to cfg.TakeDevice, so that the first model can compute during the load.
func (a *Agent) takeTurn(ctx context.Context, p *pb.Plan, s store.Seat, cfg *stage.Config) (end func(), err error) {
	if len(s.Ranks) > 0 || s.Split == store.SplitWeights || !a.serve.AlternatesWithFirst(p, s.Device) {
		return a.serve.Turn(ctx, p, s.Device)
	}
	var release func()
	cfg.TakeDevice = func() (err error) {
		release, err = a.serve.Turn(ctx, p, s.Device)
		return err
	}
	return func() {
		if release != nil {
			release()
		}
	}, nil
}

// reserveOf returns the memory that a stage must leave free in a device's account.
func (a *Agent) reserveOf(u *localDevice) tensor.Bytes {
	lent := a.serve.UnusedLoan(string(u.info.ID))
	if u.info.Unified { // its account excludes the reserve
		return lent
	}
	return max(u.tracker().UnusedReserve(), lent)
}

// prepareDevice returns a device and its session for a stage that is about to load.
func (a *Agent) prepareDevice(device string) (*localDevice, engine.Session, error) {
	u, err := a.findDevice(device)
	if err != nil {
		return nil, nil, err
	}
	session, err := u.open()
	if err != nil {
		return nil, nil, err
	}
	a.restartPeaks(u, session)
	return u, session, nil
}

// restartPeaks resets the memory peaks if nothing is loaded, so that they describe the new stages.
func (a *Agent) restartPeaks(u *localDevice, s engine.Session) {
	if r, ok := s.(interface{ RestartPeak() }); ok && !u.info.Unified && !a.serve.Uses(s) {
		r.RestartPeak()
	}
	if a.cfg.Host != nil && a.serve.Empty() {
		a.cfg.Host.Restart()
	}
}

// loadProgressInterval is the time between progress reports of a load.
const loadProgressInterval = 500 * time.Millisecond

// startProgress reports a load's progress in the background until stop is called, so that the load
// never waits for the store.
func (a *Agent) startProgress(ctx context.Context, p *pb.Plan, from *planmodel.Model) (report func(done, total tensor.Bytes), stop func()) {
	var mu sync.Mutex
	var loaded, all tensor.Bytes
	stopped := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() {
		tick := time.NewTicker(loadProgressInterval)
		defer tick.Stop()
		defer a.files.Copies.Report(p.Deployment, "", nil)
		var last *pb.Observed
		for {
			select {
			case <-tick.C:
			case <-stopped:
				return
			}
			mu.Lock()
			o := &pb.Observed{State: pb.Observed_LOADING, LoadedBytes: uint64(loaded), TotalBytes: uint64(all), Copy: from.Progress()}
			mu.Unlock()
			a.files.Copies.Report(p.Deployment, p.ModelName, o.Copy)
			if (o.TotalBytes > 0 || o.Copy.GetTotalBytes() > 0) && !proto.Equal(o, last) {
				last = proto.CloneOf(o)
				a.reportState(ctx, p, o)
			}
		}
	})
	report = func(done, total tensor.Bytes) {
		mu.Lock()
		defer mu.Unlock()
		loaded, all = done, total
	}
	return report, func() { close(stopped); wg.Wait() }
}

// resumeStage brings an evicted stage back to its device and serves it.
func (a *Agent) resumeStage(ctx context.Context, p *pb.Plan, s store.Seat, st *stage.Stage) (loader.Stage, error) {
	u, session, err := a.prepareDevice(s.Device)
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
		if err := st.EvictOthers(ctx, a.reserveOf(u)); err != nil {
			return nil, err
		}
		if err := st.ReturnFromRAM(ctx, a.serve.UnusedLoan(s.Device)); err != nil {
			return nil, err
		}
	}
	return a.serve.Host(p, s.Index, st, session)
}
