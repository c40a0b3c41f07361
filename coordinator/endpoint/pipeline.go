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
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// placed is a pipeline of a plan that an owner uses, or may.
type placed struct {
	Deployment
	owner    *owner
	pipeline int
	first    int         // of its stages, in the plan
	stages   []*pb.Stage // its own; those of a link count from them
	loaded   bool        // the core was told that it is
	depID    [16]byte
	last     [16]byte   // incarnation of the last stage's process
	bytes    int        // of the largest output
	sessions []*session // by stage; nil: none
	outputs  []*output  // by slot; nil while nothing is attached
	flights  []*flight  // by slot
	staged   map[string]*staged
	uses     uint64
	parted   [][2]string // ranks that did not reach others since the last output, by their nodes
}

// flight is an attempt at a forward.
type flight struct {
	runcore.Attempt
	forward runcore.Forward
	call    *call // one of those that wait for it
	staged  *staged
	// conditioning is the call's, in the shapes that the plan takes.
	conditioning []*pb.Tensor
	shape        []int64 // of the output
	bytes        uint64  // of it, without padding
	timing       []*pb.StageTiming
	lost         map[string]string // as an Answer has it
	began        time.Time
	sent         bool
	starved      bool            // it waits for memory at a stage
	alone        bool            // all runs were evicted for it
	ctx          context.Context // of the write
	end          context.CancelFunc
}

// staged is the run of one size as the stages of a plan know it. It ends with their
// sessions, and is announced again where it is missing.
type staged struct {
	run, id string
	raw     [16]byte
	dims    map[string]int64
	digests []string // of conditionings that the first stage got
	flying  int
	failed  bool // a stage did not take all of it: the next attempt announces another
	over    bool // another one has its place; it ends when nothing of it flies
	used    uint64
}

const (
	// maxStaged bounds the runs at a stage, which takes 64.
	maxStaged = 48
	// maxConditionings bounds those of one run at a stage.
	maxConditionings = 16
)

// newPlaced are the pipelines of a plan.
func newPlaced(o *owner, d Deployment) (all []*placed, err error) {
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

// newPipeline is that of the stages from one to before another.
func newPipeline(o *owner, d Deployment, first, end int) (*placed, error) {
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
	largest, err := o.server.sizes.of(d, plan.Workload.GetDims())
	if err != nil {
		return nil, err
	}
	return &placed{
		Deployment: d, owner: o, pipeline: int(stages[0].Pipeline), first: first, stages: stages,
		depID: depID, last: last, bytes: int(largest.output), sessions: make([]*session, len(stages)),
		flights: make([]*flight, slotsOf(plan)), staged: map[string]*staged{},
	}, nil
}

func slotsOf(p *pb.Plan) int { return int(max(p.GetWorkload().GetInFlight(), 1)) }

// event is the plan as the core takes it.
func (p *placed) event() runcore.Plan {
	n := runcore.Plan{Epoch: p.Plan.Epoch, Pipeline: p.pipeline, Slots: slotsOf(p.Plan), Room: runcore.Needs{}}
	n.Class, n.Branches = numerics.Class(p.Plan, p.pipeline, nil)
	slowest, all := 0.0, 0.0
	for _, s := range p.stages {
		n.Stages = append(n.Stages, []runcore.Member{{Node: s.Node, Name: s.NodeName, Incarnation: s.Incarnation}})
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

// other is the class of numerics of what these stages computed, if it is not the plan's.
func (p *placed) other(flown []*pb.StageTiming) string {
	if !slices.ContainsFunc(flown, func(t *pb.StageTiming) bool { return len(t.GetWithout()) > 0 }) {
		return ""
	}
	planned, _ := numerics.Class(p.Plan, p.pipeline, nil)
	if class, _ := numerics.Class(p.Plan, p.pipeline, flown); class != planned {
		return class
	}
	return ""
}

const (
	// minStallTimeout and stallTimeoutFactor times the slowest stage's forecast are how long
	// nothing may get on before a stage counts as hanging though its node answers.
	minStallTimeout    = 30 * time.Second
	stallTimeoutFactor = 8
)

func loraNeed(id string) string { return "LoRA " + id }

// register makes the memory of the outputs.
func (p *placed) register() error {
	for i := range p.flights {
		o := &output{placed: p, slot: i}
		if err := p.owner.server.wire.register(o, p.bytes, p.stages[len(p.stages)-1], p.Plan.Epoch); err != nil {
			p.release()
			return fmt.Errorf("output memory of %s: %w", p.Plan.Deployment, err)
		}
		p.outputs = append(p.outputs, o)
	}
	return nil
}

// release gives up all that goes with sessions.
func (p *placed) release() {
	for slot := range p.flights {
		p.clear(slot)
	}
	for _, o := range p.outputs {
		o.free()
	}
	p.outputs = nil
	clear(p.staged)
}

// clear forgets what flew in a slot.
func (p *placed) clear(slot int) {
	f := p.flights[slot]
	if f == nil {
		return
	}
	p.flights[slot] = nil
	f.end()
	if f.staged == nil {
		return
	}
	if f.staged.flying--; f.staged.flying == 0 && f.staged.over {
		p.unstage(func(_ string, st *staged) bool { return st == f.staged })
	}
}

// attached says whether there is any session.
func (p *placed) attached() bool {
	return slices.ContainsFunc(p.sessions, func(s *session) bool { return s != nil })
}

// accept says whether a frame is the output that a slot waits for.
func (p *placed) accept(slot int, sequence, want uint64, imm transport.Immediate, total uint64) error {
	switch {
	case imm.Epoch != p.Plan.Epoch || imm.DeploymentID != p.depID:
		return transport.ErrStaleEpoch
	case imm.SenderIncarnation != p.last:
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

// flight finds an attempt that is under way.
func (p *placed) flight(slot uint32, sequence uint64) *flight {
	if int(slot) < len(p.flights) {
		if f := p.flights[slot]; f != nil && f.Sequence == sequence {
			return f
		}
	}
	return nil
}

// stage finds or names the run of a size, with room for a conditioning.
func (p *placed) stage(run string, dims map[string]int64, digest string) (*staged, error) {
	p.uses++
	key := run + " " + words(dims)
	st := p.staged[key]
	if st != nil && (st.failed || !slices.Contains(st.digests, digest) && len(st.digests) >= maxConditionings) {
		old := st
		p.staged[key+" "+old.id] = old
		if old.over = true; old.flying == 0 {
			p.unstage(func(_ string, st *staged) bool { return st == old })
		}
		st = nil
	}
	if st == nil {
		p.unstage(func(_ string, old *staged) bool {
			return old.flying == 0 && len(p.staged) >= maxStaged && p.oldest() == old
		})
		id, raw, err := newRunID()
		if err != nil {
			return nil, err
		}
		st = &staged{run: run, id: id, raw: raw, dims: dims}
		p.staged[key] = st
	}
	if digest != "" && !slices.Contains(st.digests, digest) {
		st.digests = append(st.digests, digest)
	}
	st.used = p.uses
	return st, nil
}

// oldest is the run that was used longest ago, of those without a flight.
func (p *placed) oldest() (old *staged) {
	for _, st := range p.staged {
		if st.flying == 0 && (old == nil || st.used < old.used) {
			old = st
		}
	}
	return old
}

// unstage has the stages forget runs.
func (p *placed) unstage(which func(key string, st *staged) bool) {
	for key, st := range p.staged {
		if !which(key, st) {
			continue
		}
		delete(p.staged, key)
		p.endAtStages(st)
	}
}

// endAtStages frees a run's constants and conditionings at the stages that have them.
func (p *placed) endAtStages(st *staged) {
	for _, s := range p.sessions {
		if s != nil && s.forget(st) {
			s.send(&pb.StageCommand{Command: &pb.StageCommand_EndRun{EndRun: st.id}})
		}
	}
}

// prepared says whether every stage has a run, and the first one its conditioning; who
// lacks them is sent them. The fault is a stage's that cannot take them.
func (p *placed) prepared(st *staged, digest string, tensors []*pb.Tensor) (ready bool, fault *Fault) {
	ready = true
	for i, s := range p.sessions {
		if s == nil || !s.up {
			ready = false
			continue
		}
		r := s.ask("run "+st.id, func() *pb.StageCommand {
			return &pb.StageCommand{Command: &pb.StageCommand_BeginRun{BeginRun: &pb.BeginStageRun{Run: st.id, Dims: st.dims}}}
		})
		if i == 0 && digest != "" && r.err == "" { // the stage takes them in their order
			ready = ready && r.done
			r = s.ask("conditioning "+st.id+" "+digest, func() *pb.StageCommand {
				return &pb.StageCommand{Command: &pb.StageCommand_Conditioning{Conditioning: &pb.PutConditioningRequest{Run: st.id, Tensors: tensors, Digest: digest}}}
			})
		}
		if r.err != "" {
			st.failed = true
			return false, p.fault(i, pb.StageFault_FRAME_REFUSED, r.err)
		}
		ready = ready && r.done
	}
	return ready, nil
}

// newRunID names a run to the stages.
func newRunID() (string, [16]byte, error) {
	var b [16]byte
	if _, err := rand.Read(b[:]); err != nil {
		return "", b, fmt.Errorf("make a run id: %w", err)
	}
	return hex.EncodeToString(b[:]), b, nil
}
