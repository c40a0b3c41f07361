// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/statetable"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/stagecore"
	"github.com/distorch/distorch/model/causal"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// Hosted is a loaded stage that coordinators can run forwards on.
type Hosted struct {
	server   *Server
	key      key
	depID    [16]byte
	plan     *pb.Plan
	stage    *stage.Stage
	released *stage.Stage // the same as stage until Release sets it to nil
	shared   Shared       // nil if the stage runs on one device
	session  engine.Session
	previous string   // node of the previous stage; "" for the first stage
	prevInc  [16]byte // incarnation (process instance) of that node
	slots    []*slot
	turns    *Turns // nil unless the stage can take turns with the other model of a pair

	jobs chan *job // work for the device; the core queues one job at a time

	mu        sync.Mutex
	core      *stagecore.Core // the state machine that decides how the fields below change
	runs      map[uint64]*run // by number, until their memory is freed
	begun     uint64          // the number of runs begun, which is also the latest run's number
	over      []*run          // finished runs whose memory can be freed
	lastEvent feedbackEvent
	driver    *driver
	closed    bool
	wg        sync.WaitGroup

	blocksRun, forwards atomic.Uint64
	busy                atomic.Int32 // forwards and commands in progress
	compute             atomic.Int64
}

// slot is one input region.
type slot struct {
	hosted *Hosted
	index  uint32
	// region is nil for the first stage while no coordinator drives it. It needs no lock, because
	// Host, the drive session and Close use it one after another.
	region  *transport.Region
	arrived time.Time // guarded by Hosted.mu, like job
	job     *job      // the latest job that was started
}

// job is a forward that is being computed or sent.
type job struct {
	stagecore.Job
	run     *run
	arrived time.Time
	// ctx is cancelled when the output is no longer needed.
	ctx  context.Context
	drop context.CancelFunc
}

// Host starts serving a loaded stage, and takes ownership of it.
func (s *Server) Host(plan *pb.Plan, index int, st *stage.Stage, session engine.Session) (*Hosted, error) {
	return s.host(plan, index, st, nil, session)
}

func (s *Server) host(plan *pb.Plan, index int, st *stage.Stage, shared Shared, session engine.Session) (*Hosted, error) {
	depID, err := transport.ParseID(plan.DeploymentId)
	if err != nil {
		return nil, fmt.Errorf("plan of %s: deployment id: %w", plan.Deployment, err)
	}
	h := &Hosted{
		server: s, key: key{plan.DeploymentId, plan.Epoch, uint32(index)}, depID: depID,
		plan: plan, stage: st, released: st, shared: shared, session: session,
		jobs: make(chan *job, 1), core: stagecore.New(len(st.Inputs), 1), runs: map[uint64]*run{},
	}
	if before := adjacentStage(plan, index, -1); before != nil {
		h.previous = before.Node
		if h.prevInc, err = transport.ParseID(before.Incarnation); err != nil {
			return nil, fmt.Errorf("plan of %s: incarnation of stage %d: %w", plan.Deployment, index-1, err)
		}
	}
	for i := range st.Inputs {
		h.slots = append(h.slots, &slot{hosted: h, index: uint32(i)})
	}
	if h.previous != "" {
		if err := h.register(h.previous); err != nil {
			return nil, err
		}
	}
	h.turns = s.JoinPair(plan, session, h.switchable())
	s.mu.Lock()
	s.hosted[h.key] = h
	s.mu.Unlock()
	h.wg.Go(h.work)
	return h, nil
}

// Driven reports whether an endpoint has a drive session with the stage.
func (h *Hosted) Driven() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.driver != nil
}

// register lets one node write to the slots, under new keys. For later stages, the writer is the
// previous stage, which is the same process for the plan's lifetime. The first stage gets its
// inputs from the coordinator that drives it, so each session registers again. That fences off
// writes that the previous session may still be sending.
func (h *Hosted) register(from string) (err error) {
	h.deregister()
	for _, sl := range h.slots {
		sl.region, err = h.server.cfg.Transport.Register(h.stage.Inputs[sl.index].Host(),
			transport.OnQueue(h.server.queue), transport.WithTag(sl), transport.AtEpoch(h.plan.Epoch), transport.ForPeer(transport.NodeID(from)), transport.Whole(),
			transport.WithAccept(func(_ transport.Peer, _ transport.RegionInfo, imm transport.Immediate, total uint64) error {
				return h.accept(sl, imm, total)
			}))
		if err != nil {
			h.deregister()
			return err
		}
	}
	return nil
}

func (h *Hosted) deregister() {
	for _, s := range h.slots {
		if s.region != nil {
			s.region.Deregister()
			s.region = nil
		}
	}
}

// Close ends the drive session, closes the job queue and frees the stage.
func (h *Hosted) Close() {
	if st := h.Release(); st != nil {
		st.Close()
	}
}

// Release is Close without freeing the stage, which the caller then owns. It returns nil on a
// second call, and for a tensor-parallel stage, which it frees.
func (h *Hosted) Release() *stage.Stage {
	h.server.mu.Lock()
	delete(h.server.hosted, h.key)
	h.server.mu.Unlock()
	h.mu.Lock()
	if !h.closed {
		h.closed = true
		h.step(stagecore.Close{})
		close(h.jobs)
	}
	d := h.driver
	h.mu.Unlock()
	if d != nil {
		d.end(errClosing)
		<-d.done
	}
	h.wg.Wait()
	h.turns.Leave()
	h.deregister()
	h.mu.Lock()
	defer h.mu.Unlock()
	st := h.released
	h.released = nil
	if h.shared != nil && st != nil {
		return h.shared.Release()
	}
	return st
}

// errClosing ends the session of a stage that is being freed.
var errClosing = errors.New("the stage is being freed because the deployment was placed again or undeployed; start the image again when its status is ready")

func (h *Hosted) attached(own *pb.Hello) *pb.AttachResponse {
	res := &pb.AttachResponse{Hello: own}
	for _, s := range h.slots {
		res.Slots = append(res.Slots, s.region.Key().Proto())
	}
	return res
}

// accept validates a frame before its first byte is written to the slot. The region has already
// checked the sender's node, the key and the epoch.
func (h *Hosted) accept(s *slot, imm transport.Immediate, total uint64) error {
	if imm.DeploymentID != h.depID || imm.Epoch != h.key.epoch {
		return fmt.Errorf("%w: the frame is of epoch %d, the stage of %d", transport.ErrStaleEpoch, imm.Epoch, h.key.epoch)
	}
	if h.previous != "" && imm.SenderIncarnation != h.prevInc {
		return fmt.Errorf("%w: node %s was restarted since the plan was made", transport.ErrStaleIncarnation, h.previous)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case h.driver == nil:
		return fmt.Errorf("%w: no coordinator drives this stage", transport.ErrUnexpectedFrame)
	case h.previous == "" && imm.SenderIncarnation != h.driver.incarnation:
		return fmt.Errorf("%w: coordinator %s was restarted since it attached", transport.ErrStaleIncarnation, h.driver.endpoint)
	case imm.Stage != h.key.stage || imm.Slot != s.index:
		return fmt.Errorf("%w: it is for stage %d slot %d", transport.ErrUnexpectedFrame, imm.Stage, imm.Slot)
	}
	r := h.runOf(imm.Run)
	if r == nil {
		return fmt.Errorf("%w: its run was not announced", transport.ErrUnexpectedFrame)
	}
	if want := uint64(r.run.InputBytes()); total != want {
		return fmt.Errorf("%w: %d bytes where the run's dimensions give %d", transport.ErrLength, total, want)
	}
	if h.step(stagecore.Frame{Slot: int(s.index), Sequence: imm.Sequence}) {
		return fmt.Errorf("%w: sequence %d of slot %d has passed", transport.ErrUnexpectedFrame, imm.Sequence, s.index)
	}
	return nil
}

// runOf returns the current session's run with an ID, or nil. The caller holds h.mu.
func (h *Hosted) runOf(id [16]byte) *run {
	if h.driver == nil {
		return nil
	}
	return h.driver.runs[id]
}

// arrived queues a forward whose input has been received completely.
func (h *Hosted) arrived(s *slot, imm transport.Immediate) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if r := h.runOf(imm.Run); r != nil {
		s.arrived = time.Now()
		h.step(stagecore.Arrived{Job: stagecore.Job{
			Slot: int(s.index), Sequence: imm.Sequence, Run: r.number, Step: imm.Step, Branch: imm.Branch, Attempt: imm.Attempt,
		}})
	}
}

// step passes an event to the core and performs the resulting actions. It returns true if the event
// is a frame that the core refuses. The caller holds h.mu.
func (h *Hosted) step(event any) (refused bool) {
	for _, a := range h.core.Step(event) {
		switch a := a.(type) {
		case stagecore.Refuse:
			refused = true
		case stagecore.Compute:
			s, r := h.slots[a.Job.Slot], h.runs[a.Job.Run]
			s.job = &job{Job: a.Job, run: r, arrived: s.arrived}
			s.job.ctx, s.job.drop = context.WithCancel(r.driver.ctx)
			h.jobs <- s.job
		case stagecore.Stop:
			h.slots[a.Slot].job.drop()
		case stagecore.Free:
			r := h.runs[a.Run]
			delete(h.runs, a.Run)
			h.over = append(h.over, r)
		}
	}
	return refused
}

// lockAndStep locks h.mu and calls step.
func (h *Hosted) lockAndStep(event any) {
	h.mu.Lock()
	defer h.unlock()
	h.step(event)
}

// unlock unlocks h.mu and then frees the memory of finished runs.
func (h *Hosted) unlock() {
	over := h.over
	h.over = nil
	h.mu.Unlock()
	for _, r := range over {
		h.free(r)
	}
}

// work is the stage's compute loop.
func (h *Hosted) work() {
	for j := range h.jobs {
		if !h.forward(j) {
			h.finishJob(j)
		}
		h.lockAndStep(stagecore.Computed{})
	}
}

// finishJob records that a job is no longer computed or sent.
func (h *Hosted) finishJob(j *job) {
	j.drop()
	h.lockAndStep(stagecore.Left{Slot: j.Slot})
}

// stale reports whether the job was cancelled.
func (j *job) stale() bool { return j.ctx.Err() != nil }

// forward computes one job and starts a goroutine that sends the output and finishes the job. It
// returns false if there is no output to send, and the caller must then finish the job.
func (h *Hosted) forward(j *job) (handed bool) {
	h.busy.Add(1)
	defer h.busy.Add(-1)
	d := j.run.driver
	if j.stale() {
		return false
	}
	f := stage.Forward{Slot: j.Slot, Stop: j.stale}
	if h.previous == "" {
		var err error
		if f.Conditioning, f.Digest, err = h.conditioning(j); err != nil {
			d.fault(j, pb.StageFault_CONDITIONING_MISSING, "", err)
			return false
		}
	}
	release, err := h.turns.Take(context.WithoutCancel(d.ctx))
	if err != nil {
		defer h.failed(err)
		d.fault(j, pb.StageFault_ENGINE, "", err)
		return false
	}
	defer release()
	began, stalled := time.Now(), h.stalled()
	// The device must finish the work that was already issued, so the wait is not cancelled.
	end, stopClock := h.server.usage.work(h.session), h.server.clocks.start(h.deviceNames()...)
	res, err := j.run.run.Do(context.WithoutCancel(d.ctx), f)
	alone := end()
	stopClock(res.Compute)
	h.blocksRun.Add(res.Blocks)
	switch {
	case errors.Is(err, stage.ErrStopped) || err == nil && j.stale():
		return false
	case errors.Is(err, engine.ErrRefused), errors.Is(err, causal.ErrMissingState), errors.Is(err, statetable.ErrInvalid):
		d.fault(j, pb.StageFault_REFUSED, "", err)
		return false
	case err != nil:
		defer h.failed(err) // deferred because it may free the stage, and the endpoint must get the reason first
		// If blocks that are offloaded to another node's RAM fail, the fault names that node.
		if c, ok := errors.AsType[interface {
			error
			Culprit() string
		}](err); ok {
			d.fault(j, pb.StageFault_PEER_UNREACHABLE, c.Culprit(), err)
		} else {
			d.fault(j, pb.StageFault_ENGINE, "", err)
		}
		return false
	}
	spans := d.spans(j, began, h.stalled()-stalled, res)
	h.forwards.Add(1)
	h.compute.Add(int64(res.Compute))
	if alone {
		h.server.report(&Part{h.plan, int(h.key.stage), 0, cmp.Or(res.Program, j.run.run.Program()), h.stage.Program(), res.Compute, res.Share}, h.activation())
	}
	out := h.stage.Outputs[j.Slot].Host()[:j.run.run.OutputBytes()]
	h.wg.Go(func() {
		defer h.finishJob(j)
		d.sendOutput(j, out, res, spans)
	})
	return true
}

// failed reports an error to the agent. Call it after reporting to the endpoint, because the agent
// frees a stage whose device is lost or whose file has changed, and that ends the session.
func (h *Hosted) failed(err error) {
	if h.server.cfg.Failed != nil {
		h.server.cfg.Failed(h.plan.Stages[h.key.stage].Device, err)
	}
}

// conditioning returns the stored conditioning whose digest is at the end of the forward's input.
func (h *Hosted) conditioning(j *job) (_ engine.Buffer, digest [32]byte, _ error) {
	at := j.run.digestAt
	digest = [32]byte(h.stage.Inputs[j.Slot].Host()[at : at+32])
	h.mu.Lock()
	defer h.mu.Unlock()
	if b := j.run.conditioning[digest]; b != nil {
		return b, digest, nil
	}
	return nil, digest, fmt.Errorf("conditioning %x is not here; send it again", digest[:8])
}
