// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/numerics"
	"github.com/distorch/distorch/coordinator/runcore"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// pipeline is the owner's state for one pipeline of a plan.
type pipeline struct {
	Deployment
	owner            *owner
	number           int
	first            int         // index of its first stage in the plan
	stages           []*pb.Stage // its own stages, which Link.Stage indexes
	loaded           bool        // it was announced to the core
	depID            [16]byte
	lastIncarnation  [16]byte   // incarnation of the last stage's process
	maxOutputBytes   int        // size of the largest output
	sessions         []*session // by stage; nil if detached
	outputs          []*output  // by slot; nil while nothing is attached
	attempts         []*attempt // by slot
	runs             map[string]*stageRun
	uses             uint64 // logical clock for stageRun.used
	lastAnswerAt     time.Time
	busy             time.Duration // with all answered attempts
	refusal          *refusal      // its latest one as an on-demand replica, until it is reported; or nil
	unreachableRanks [][2]string   // node pairs of ranks that failed to connect since the last output
}

// attempt is one execution of a forward on a pipeline.
type attempt struct {
	runcore.Attempt
	forward runcore.Forward
	call    *call // one of the calls that wait for it
	run     *stageRun
	// conditioning is the call's conditioning, padded to the shapes that the plan expects.
	conditioning []*pb.Tensor
	shape        []int64 // of the output
	bytes        uint64  // size of the output, without padding
	timing       []*pb.StageTiming
	lost         map[string]string // see Answer.lost
	began        time.Time
	sentAt       time.Time // when the write of its inputs started
	sent         bool
	isMeasured   bool
	starved      bool            // it waits for memory at a stage
	evictedAll   bool            // all runs were evicted for it
	ctx          context.Context // of the write
	cancel       context.CancelFunc
}

// stageRun is a run at one size or with one recorded graph, as announced to the stages of a pipeline. The stages lose it when
// their sessions end, and prepare then announces it again.
type stageRun struct {
	run, id  string
	raw      [16]byte
	dims     map[string]int64
	digests  []string // conditionings for the first stage
	inFlight int      // number of attempts that use it
	failed   bool     // a stage refused it or lost its conditioning, so the next attempt replaces it
	replaced bool     // it ends with its last attempt
	used     uint64

	recording         *Recording   // nil for a hand-written graph
	conditioningBytes tensor.Bytes // of each conditioning
}

const (
	// maxStageRuns limits the runs announced to a stage, which accepts 64.
	maxStageRuns = 48
	// maxConditionings limits the conditionings of one run at a stage.
	maxConditionings = 16
)

// newPipelines returns the pipelines of a plan.
func newPipelines(o *owner, d Deployment) (all []*pipeline, err error) {
	for at, stages := 0, d.Plan.Stages; at < len(stages); {
		n := at + 1
		for n < len(stages) && stages[n].Pipeline == stages[at].Pipeline {
			n++
		}
		p, err := newPipeline(o, d, at, n)
		if err != nil {
			return nil, err
		}
		all, at = append(all, p), n
	}
	return all, nil
}

// newPipeline returns the pipeline that consists of the plan's stages [first, end).
func newPipeline(o *owner, d Deployment, first, end int) (*pipeline, error) {
	plan := d.Plan
	depID, err := transport.ParseID(plan.DeploymentId)
	if err != nil {
		return nil, fmt.Errorf("plan of %s: deployment id: %w", plan.Deployment, err)
	}
	stages := plan.Stages[first:end]
	last, err := transport.ParseID(stages[len(stages)-1].Incarnation)
	if err != nil {
		return nil, fmt.Errorf("plan of %s: incarnation of its last stage: %w", plan.Deployment, err)
	}
	largest, err := o.server.largestLayouts(d)
	if err != nil {
		return nil, err
	}
	return &pipeline{
		Deployment: d, owner: o, number: int(stages[0].Pipeline), first: first, stages: stages,
		depID: depID, lastIncarnation: last, maxOutputBytes: int(largest.output), sessions: make([]*session, len(stages)),
		attempts: make([]*attempt, slotsOf(plan)), runs: map[string]*stageRun{},
	}, nil
}

func slotsOf(p *pb.Plan) int { return int(max(p.GetWorkload().GetInFlight(), 1)) }

// planEvent describes the pipeline for the core.
func (p *pipeline) planEvent() runcore.Plan {
	n := runcore.Plan{Epoch: p.Plan.Epoch, Pipeline: p.number, Slots: slotsOf(p.Plan), Room: runcore.Needs{}}
	n.Class, n.Branches = numerics.Class(p.Plan, p.number, nil)
	n.OnDemand, n.OtherClass = p.isOnDemand(), numerics.IsOtherClass(p.Plan, p.number)
	slowest, all := 0.0, 0.0
	for _, s := range p.stages {
		n.Stages = append(n.Stages, []runcore.Member{{Node: s.Node, Name: ReplicaName(s), Incarnation: s.Incarnation}})
		f := s.GetForecast()
		takes := f.GetComputeSeconds() + f.GetExpandSeconds() + f.GetStallSeconds()
		slowest, all = max(slowest, takes+f.GetSwitchSeconds()), all+takes
	}
	n.Takes, n.Every = int(all*1e6), int(slowest*1e6)
	for _, l := range p.Plan.Loras {
		n.Room[loraNeed(l.GetId())] = 1
	}
	n.Patience = int((minStallTimeout + time.Duration(stallTimeoutFactor*slowest*float64(time.Second))) / p.owner.server.tick)
	return n
}

// degradedClass returns the numerics class of an attempt if absent members made it differ from the
// plan's, and "" otherwise.
func (p *pipeline) degradedClass(timings []*pb.StageTiming) string {
	if !slices.ContainsFunc(timings, func(t *pb.StageTiming) bool { return len(t.GetWithout()) > 0 }) {
		return ""
	}
	planned, _ := numerics.Class(p.Plan, p.number, nil)
	if class, _ := numerics.Class(p.Plan, p.number, timings); class != planned {
		return class
	}
	return ""
}

const (
	// A stage whose node still answers counts as stalled after minStallTimeout plus stallTimeoutFactor
	// times the slowest stage's forecast without progress.
	minStallTimeout    = 30 * time.Second
	stallTimeoutFactor = 8
)

func loraNeed(id string) string { return "LoRA " + id }

// registerOutputs registers an output region for each slot.
func (p *pipeline) registerOutputs() error {
	for i := range p.attempts {
		o := &output{pipeline: p, slot: i}
		if err := p.owner.server.wire.register(o, p.maxOutputBytes, p.stages[len(p.stages)-1], p.Plan.Epoch); err != nil {
			p.release()
			return fmt.Errorf("output memory of %s: %w", p.Plan.Deployment, err)
		}
		p.outputs = append(p.outputs, o)
	}
	return nil
}

// release cancels all attempts, deregisters the output regions and forgets the announced runs.
func (p *pipeline) release() {
	for slot := range p.attempts {
		p.clearSlot(slot)
	}
	for _, o := range p.outputs {
		o.free()
	}
	p.outputs = nil
	clear(p.runs)
}

// clearSlot cancels and removes the attempt in a slot, and drops its output.
func (p *pipeline) clearSlot(slot int) {
	f := p.attempts[slot]
	if f == nil {
		return
	}
	p.attempts[slot] = nil
	p.outputs[slot].expect(0, 0)
	f.cancel()
	if f.run == nil {
		return
	}
	if f.run.inFlight--; f.run.inFlight == 0 && f.run.replaced {
		p.removeRuns(func(_ string, st *stageRun) bool { return st == f.run })
	}
}

// isPreparing reports whether an attempt waits for the stages to accept its run or its conditioning.
// A stage does not see a command before its last byte has arrived.
func (p *pipeline) isPreparing() bool {
	return slices.ContainsFunc(p.attempts, func(f *attempt) bool { return f != nil && !f.sent && f.ctx.Err() == nil })
}

// hasSession reports whether any stage has a session.
func (p *pipeline) hasSession() bool {
	return slices.ContainsFunc(p.sessions, func(s *session) bool { return s != nil })
}

// checkFrame returns an error unless a frame is the output that a slot expects.
func (p *pipeline) checkFrame(slot int, sequence, want uint64, imm transport.Immediate, total uint64) error {
	switch {
	case imm.Epoch != p.Plan.Epoch || imm.DeploymentID != p.depID:
		return transport.ErrStaleEpoch
	case imm.SenderIncarnation != p.lastIncarnation:
		return fmt.Errorf("%w: node %s was restarted since the plan was made", transport.ErrStaleIncarnation, p.stages[len(p.stages)-1].NodeName)
	case int(imm.Stage) != p.first+len(p.stages) || int(imm.Slot) != slot:
		return fmt.Errorf("%w: it is for stage %d slot %d", transport.ErrUnexpectedFrame, imm.Stage, imm.Slot)
	case sequence == 0 || sequence != imm.Sequence:
		return fmt.Errorf("%w: slot %d has no forward with sequence %d", transport.ErrUnexpectedFrame, slot, imm.Sequence)
	case total != want:
		return fmt.Errorf("%w: %d bytes where the output has %d", transport.ErrLength, total, want)
	}
	return nil
}

// findAttempt returns the attempt in a slot if it has the sequence number, or nil.
func (p *pipeline) findAttempt(slot uint32, sequence uint64) *attempt {
	if int(slot) < len(p.attempts) {
		if f := p.attempts[slot]; f != nil && f.Sequence == sequence {
			return f
		}
	}
	return nil
}

// ensureRun finds or creates the stageRun for a forward, and adds its conditioning of the given
// size. It replaces one that has failed or is full. At maxStageRuns, it evicts the least recently
// used idle run.
func (p *pipeline) ensureRun(f *Forward, conditioningBytes tensor.Bytes) (*stageRun, error) {
	p.uses++
	key, digest := f.runKey()+" "+f.programKey(), f.Conditioning
	st := p.runs[key]
	if st != nil && (st.failed || !slices.Contains(st.digests, digest) && st.isFull()) {
		old := st
		p.runs[key+" "+old.id] = old
		if old.replaced = true; old.inFlight == 0 {
			p.removeRuns(func(_ string, st *stageRun) bool { return st == old })
		}
		st = nil
	}
	if st == nil {
		p.removeRuns(func(_ string, old *stageRun) bool {
			return old.inFlight == 0 && len(p.runs) >= maxStageRuns && p.oldestIdleRun() == old
		})
		id, raw, err := newRunID()
		if err != nil {
			return nil, err
		}
		st = &stageRun{run: f.runKey(), id: id, raw: raw, dims: f.Dims, recording: f.Recording}
		p.runs[key] = st
	}
	if digest != "" && !slices.Contains(st.digests, digest) {
		st.digests = append(st.digests, digest)
	}
	st.used, st.conditioningBytes = p.uses, conditioningBytes
	if st.recording != nil {
		p.trimRecordedRuns(st)
	}
	return st, nil
}

// oldestIdleRun returns the least recently used run without an attempt, or nil.
func (p *pipeline) oldestIdleRun() (old *stageRun) {
	for _, st := range p.runs {
		if st.inFlight == 0 && (old == nil || st.used < old.used) {
			old = st
		}
	}
	return old
}

// removeRuns removes the matching runs, here and at the stages.
func (p *pipeline) removeRuns(which func(key string, st *stageRun) bool) {
	for key, st := range p.runs {
		if !which(key, st) {
			continue
		}
		delete(p.runs, key)
		p.endAtStages(st)
	}
}

// endAtStages frees a run's constants and conditionings at the stages that have them.
func (p *pipeline) endAtStages(st *stageRun) {
	for _, s := range p.sessions {
		if s != nil && s.forgetRun(st) {
			s.send(&pb.StageCommand{Command: &pb.StageCommand_EndRun{EndRun: st.id}})
		}
	}
}

// prepare sends a run to the stages that lack it, and its conditioning to the first stage. It
// reports whether all have accepted them, or returns the fault of a stage that refused.
func (p *pipeline) prepare(st *stageRun, digest string, tensors []*pb.Tensor) (ready bool, fault *Fault) {
	ready = true
	for i, s := range p.sessions {
		if s == nil || !s.up {
			ready = false
			continue
		}
		r := s.sendOnce("run "+st.id, func() *pb.StageCommand {
			return &pb.StageCommand{Command: &pb.StageCommand_BeginRun{BeginRun: &pb.BeginStageRun{Run: st.id, Dims: st.dims, Recording: st.recording.Proto()}}}
		})
		if i == 0 && digest != "" && r.err == "" { // no need to wait: the stage handles commands in order
			ready = ready && r.done
			r = s.sendOnce("conditioning "+st.id+" "+digest, func() *pb.StageCommand {
				return &pb.StageCommand{Command: &pb.StageCommand_Conditioning{Conditioning: &pb.PutConditioningRequest{Run: st.id, Tensors: tensors, Digest: digest}}}
			})
		}
		if r.err != "" {
			st.failed = true
			fault = p.newFault(i, pb.StageFault_FRAME_REFUSED, r.err)
			if fault.cause = r.cause; r.refused {
				fault.Kind = pb.StageFault_REFUSED
			}
			return false, fault
		}
		ready = ready && r.done
	}
	return ready, nil
}

// newRunID returns a random run id, in hex and as bytes.
func newRunID() (string, [16]byte, error) {
	var b [16]byte
	if _, err := rand.Read(b[:]); err != nil {
		return "", b, fmt.Errorf("make a run id: %w", err)
	}
	return hex.EncodeToString(b[:]), b, nil
}
