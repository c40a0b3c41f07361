// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"maps"
	"strconv"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

const (
	// patience is how long a forward waits for members that are still to be met. Who does not
	// come in that time is not waited for again until it has come.
	patience = 3 * time.Second
	// sessionsRest is how long members are kept in touch with after the last run: another
	// one often follows.
	sessionsRest = 10 * time.Second
	// stopEvery is how often it is asked whether a forward is still wanted.
	stopEvery = 20 * time.Millisecond
)

// Group is a stage that several members share, to the one that leads them.
type Group struct {
	server *Server
	plan   *pb.Plan
	imm    transport.Immediate // what names the stage
	shard
	box *box
	wg  sync.WaitGroup

	tensorParallel bool   // each member has unique weights, so none can be left out
	anyRows        bool   // shares change no bits, and need no trial
	trials         trials // the forward's that is under way

	mu      sync.Mutex
	changed chan struct{} // closed at each change of what follows
	peers   []*peer       // without this member
	runs    map[string]*groupRun
	begun   uint64 // runs
	attempt uint64
	key     transport.RemoteKey
	pace    *pace
	ending  ending
	now     *attempt // that is under way
	last    *attempt // that ended well
	hold    context.CancelFunc
	rest    *time.Timer
	forget  func()         // this member's box; nil: nobody knows it
	lately  []took         // by member
	apart   map[int]*apart // members that are done without for a while
	alone   error          // why the first member did the last forward without the others; nil: it did not, or they were not there
	missed  bool           // the last forward failed for lack of a rank
	closed  bool
}

// Lead has a loaded member lead the others of a plan's stage. The group owns it.
func (s *Server) Lead(plan *pb.Plan, index int, m *group.Member) (*Group, error) {
	return s.lead(&Group{plan: plan, shard: tokenShard{m}, anyRows: anyRows(m, plan.Stages[index])}, index)
}

// lead completes a group that has its plan and its shard. On an error it frees the shard.
func (s *Server) lead(g *Group, index int) (_ *Group, err error) {
	g.server, g.changed, g.runs, g.apart = s, make(chan struct{}), map[string]*groupRun{}, map[int]*apart{}
	defer func() {
		if err != nil {
			g.free()
		}
	}()
	st := g.plan.Stages[index]
	if g.box, err = s.box(g.plan, index, g.Window()); err != nil {
		return nil, err
	}
	g.imm = g.box.imm
	if g.key, err = g.box.open(); err != nil {
		return nil, err
	}
	g.forget = s.keep(g.seat(0), g.box)
	var planned, heads []float64
	for i, m := range st.Members {
		planned = append(planned, m.Share)
		if st.Exchange == ExchangeHeads {
			heads = append(heads, m.Heads)
		}
		if i > 0 {
			g.peers = append(g.peers, &peer{group: g, member: i, at: m, node: transport.NodeID(m.Node), why: errNotMet})
		}
	}
	g.ending.whole = !g.anyRows
	g.pace, g.lately = newPace(planned, heads), make([]took, len(planned))
	return g, nil
}

// change changes what the group knows, and wakes who waits for it.
func (g *Group) change(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	f()
	close(g.changed)
	g.changed = make(chan struct{})
}

// Close ends the sessions and frees the memory. No forward may be under way.
func (g *Group) Close() {
	g.mu.Lock()
	g.closed = true
	g.part()
	if g.rest != nil {
		g.rest.Stop()
	}
	g.mu.Unlock()
	g.wg.Wait()
	g.free()
}

// seat names a member's.
func (g *Group) seat(member int) key {
	return key{g.plan.DeploymentId, g.plan.Epoch, g.imm.Stage, uint32(member)}
}

func (g *Group) free() {
	if g.forget != nil {
		g.forget()
	}
	if g.box != nil {
		g.box.close()
	}
	g.shard.Close()
}

// meet begins the sessions with the others. It needs mu.
func (g *Group) meet() {
	if g.rest != nil {
		g.rest.Stop()
	}
	if g.hold != nil || g.closed {
		return
	}
	ctx, cancel := context.WithCancel(context.Background())
	g.hold = cancel
	for _, p := range g.peers {
		p.tried, p.why = false, errNotMet
		g.wg.Go(func() { p.hold(ctx) })
	}
}

// part ends them. It needs mu.
func (g *Group) part() {
	if g.hold == nil {
		return
	}
	g.hold()
	g.hold = nil
	for _, p := range g.peers {
		p.why, p.out, p.end = errNotMet, nil, nil
	}
}

// groupRun is a run of all members.
type groupRun struct {
	*group.Run
	group      *Group
	id         string
	dims       graph.Dims
	program    *graph.Program
	in, out    tensor.Bytes // of what arrives and leaves
	work       work
	headGroups int
	told       bool // why the first member is alone
}

// Program is the specialisation.
func (r *groupRun) Program() *graph.Program { return r.program }

// InputBytes is the length of what arrives.
func (r *groupRun) InputBytes() tensor.Bytes { return r.in }

// OutputBytes is the length of what leaves.
func (r *groupRun) OutputBytes() tensor.Bytes { return r.out }

// Begin starts a run with these dimensions on all members.
func (g *Group) Begin(ctx context.Context, dims graph.Dims) (serve.Run, error) {
	p, err := g.Stage().Program().Within(dims)
	if err != nil {
		return nil, err
	}
	st := g.plan.Stages[g.imm.Stage]
	shape := footprint.Stage{First: int(st.FirstBlock), Blocks: int(st.Blocks), Head: st.Head, Tail: st.Tail}
	in, inErr := shape.Input(p)
	out, outErr := shape.Output(p)
	if err := errors.Join(inErr, outErr); err != nil {
		return nil, err
	}
	shared := &groupRun{group: g, dims: maps.Clone(dims), program: p, in: in.Bytes, out: out.Bytes}
	r, err := g.leadRun(ctx, shared)
	if err != nil {
		return nil, err
	}
	g.announce(shared)
	return r, nil
}

// announce begins a run at the others.
func (g *Group) announce(out *groupRun) {
	g.change(func() {
		g.begun++
		out.id = strconv.FormatUint(g.begun, 10)
		g.runs[out.id] = out
		g.meet()
		for _, p := range g.peers {
			p.send(beginRun(out.id, out))
		}
	})
}

// Close ends the run everywhere.
func (r *groupRun) Close() {
	r.end()
	r.Run.Close()
}

// end ends it at the others.
func (r *groupRun) end() {
	g := r.group
	g.change(func() {
		delete(g.runs, r.id)
		for _, p := range g.peers {
			p.send(&pb.MeetCommand{Command: &pb.MeetCommand_EndRun{EndRun: r.id}})
			delete(p.runs, r.id)
			maps.DeleteFunc(p.knows, func(k known, _ bool) bool { return k.run == r.id })
		}
		if len(g.runs) == 0 && !g.closed {
			g.rest = time.AfterFunc(sessionsRest, func() {
				g.mu.Lock()
				defer g.mu.Unlock()
				if len(g.runs) == 0 {
					g.part()
				}
			})
		}
	})
}

// Do runs one forward by all members that are here. One that is lost on the way costs
// what was computed of it: the others begin again.
func (r *groupRun) Do(ctx context.Context, f stage.Forward) (stage.Result, error) {
	var lost []*lostError
	for {
		here, err := r.group.gather(ctx, r, f.Stop)
		if err != nil {
			return stage.Result{}, err
		}
		lost = append(lost, r.group.left()...)
		dealt, err := r.share(ctx, here)
		if err != nil {
			return stage.Result{}, err
		}
		res, err := r.group.try(ctx, r, f, dealt)
		if l, ok := errors.AsType[*lostError](err); ok {
			r.group.server.log.Warn("step done again without a member", "deployment", r.group.plan.Deployment, "node", l.Name, "error", l.Err)
			lost = append(lost, l)
			continue
		}
		res.Lost = dealt.missing(lost)
		return res, err
	}
}

// without are the members that have no part.
func (d *deal) without() (out []int) {
	for i, p := range d.parts {
		if p.Len() == 0 {
			out = append(out, i)
		}
	}
	return out
}

// gather says which members have a part in the next forward. It waits a moment for those
// that are on their way.
func (g *Group) gather(ctx context.Context, r *groupRun, stop func() bool) ([]bool, error) {
	late := time.NewTimer(patience)
	defer late.Stop()
	look := time.NewTicker(stopEvery)
	defer look.Stop()
	for waits := true; ; {
		g.mu.Lock()
		here, coming := make([]bool, len(g.peers)+1), false
		here[0] = true
		for _, p := range g.peers {
			ok, why := p.here(r.id)
			if a := g.apart[p.member]; a != nil && time.Now().Before(a.until) {
				continue
			}
			soon := !ok && why == nil
			p.late = soon && (p.late || !waits)
			here[p.member], coming = ok, coming || soon && !p.late
		}
		changed := g.changed
		g.mu.Unlock()
		if !coming || !waits {
			return here, nil
		}
		select {
		case <-changed:
		case <-late.C:
			waits = false
		case <-look.C:
			if stop != nil && stop() {
				return nil, stage.ErrStopped
			}
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// attempt is one go of all members at a forward.
type attempt struct {
	group   *Group
	attempt uint64
	run     *groupRun
	forward stage.Forward
	deal
	fail context.CancelCauseFunc
}

// did notes how long a member took for its part. It needs Group.mu.
func (t *attempt) did(member int, x took) {
	t.group.lately[member] = x
	if !t.group.tensorParallel {
		t.group.pace.learn(member, &t.deal, x.compute.Seconds())
	}
}

func (g *Group) members() []*pb.Member { return g.plan.Stages[g.imm.Stage].Members }

// try has members compute a forward. An attempt that fails is over everywhere when it
// returns: nothing of it comes later.
func (g *Group) try(parent context.Context, r *groupRun, f stage.Forward, d deal) (stage.Result, error) {
	ctx, fail := context.WithCancelCause(parent)
	defer fail(nil)
	t := &attempt{group: g, run: r, forward: f, deal: d, fail: fail}
	here := d.takes()
	var patience time.Duration
	msg, others := t.begin(here)
	chunks := 1
	g.change(func() {
		chunks = g.ending.chunks(r.Tokens())
		patience = time.Duration(g.pace.patience(r.dims) * float64(time.Second))
	})
	msg.Groups, msg.Chunks = uint32(r.headGroups), uint32(chunks)
	for i, x := range t.parts {
		msg.Parts[i].FirstRow, msg.Parts[i].Rows = uint64(x.First), uint64(x.Len())
	}
	for i, part := range t.heads {
		msg.Parts[i].Heads = part
	}
	var res group.Result
	err := t.carry(ctx, here, msg, others, func(x *exchange) (err error) {
		x.patience = patience
		res, err = r.Run.Do(ctx, group.Forward{Slot: f.Slot, Conditioning: f.Conditioning, Digest: f.Digest, Shares: t.parts, Heads: t.heads, Exchange: x, Stop: f.Stop, Chunks: chunks})
		return err
	})
	if err != nil {
		return stage.Result{}, err
	}
	t.learn(res, chunks, others)
	return stage.Result{Blocks: res.Blocks, Compute: res.Compute - res.Waited, Share: res.Share() * d.ofPlanned(g.plan.Stages[g.imm.Stage], 0), Without: t.without()}, nil
}

// begin numbers an attempt, and says where those that have a part in it write to each other.
func (t *attempt) begin(here []bool) (msg *pb.MemberForward, others []target) {
	g := t.group
	g.change(func() {
		g.attempt++
		t.attempt, g.now = g.attempt, t
		msg = &pb.MemberForward{Run: t.run.id, Attempt: t.attempt, Parts: []*pb.MemberPart{{Key: g.key.Proto()}}}
		for _, p := range g.peers {
			m := &pb.MemberPart{Member: uint32(p.member)}
			if here[p.member] {
				others = append(others, target{p.member, p.at.Address, p.node, p.key, g.server.boxOf(g.seat(p.member))})
				m.Key = p.key.Proto()
			}
			msg.Parts = append(msg.Parts, m)
		}
	})
	if f := &t.forward; f.Conditioning != nil {
		msg.Conditioning = hex.EncodeToString(f.Digest[:])
	}
	return msg, others
}

// carry tells the others of an attempt, and watches them while this member does its part.
func (t *attempt) carry(ctx context.Context, here []bool, msg *pb.MemberForward, others []target, do func(*exchange) error) error {
	g, fail := t.group, t.fail
	var wg sync.WaitGroup
	for _, p := range g.peers {
		if here[p.member] {
			wg.Go(func() {
				if err := p.give(ctx, t, msg); errors.Is(err, errLeaving) {
					fail(err)
				} else if err != nil && ctx.Err() == nil {
					g.change(func() { g.without(p.member, err) }) // it may be met again, and not be written to
					t.lose(p.member, g.parted(0, p.at.Node, err))
				}
			})
		}
	}
	watched := make(chan struct{})
	wg.Go(func() { t.watch(ctx, here, watched) })
	x := g.box.exchange(ctx, fail, g.server.incarnation, t.attempt, others)
	err := do(x)
	if c := context.Cause(ctx); c != nil && err != nil {
		err = c
	}
	if err != nil {
		fail(err)
	}
	x.flush()
	close(watched)
	if u, ok := errors.AsType[*UnreachedError](err); ok {
		err = t.unreached(u)
	} else if errors.Is(err, errSlowLink) {
		err = t.tooSlow(others)
	}
	wg.Wait()
	g.change(func() { g.now = nil })
	if err != nil {
		return errors.Join(err, g.giveUp(t, here))
	}
	return nil
}

// learn takes how a good forward went.
func (t *attempt) learn(res group.Result, chunks int, others []target) {
	g, r := t.group, t.run
	g.change(func() {
		g.last = t
		t.did(0, took{res.Compute - res.Waited, res.Waited})
		g.pace.led(r.dims, &t.deal, (res.Compute - res.Waited).Seconds())
		g.ending.learn(r.Tokens(), chunks, res.Compute.Seconds(), res.Waited.Seconds())
		slow := len(others) > 0 && g.pace.slower(r.Tokens(), res.Compute.Seconds())
		for _, o := range others {
			if slow {
				g.without(o.member, errSlowLink)
			} else {
				g.with(o.member)
			}
		}
	})
}

// giveUp ends an attempt at all members that had a part in it. What they write of it from now
// on places nothing.
func (g *Group) giveUp(t *attempt, here []bool) (err error) {
	key, err := g.box.open()
	g.change(func() {
		g.key = key
		for _, p := range g.peers {
			if here[p.member] {
				p.given = t.attempt
				p.send(&pb.MeetCommand{Command: &pb.MeetCommand_Cancel{Cancel: t.attempt}})
			}
		}
	})
	return err
}

// watch ends an attempt that lost a member, or that nobody wants any more.
func (t *attempt) watch(ctx context.Context, here []bool, done <-chan struct{}) {
	g := t.group
	beat, stop := time.NewTicker(heartbeat), time.NewTicker(stopEvery)
	defer beat.Stop()
	defer stop.Stop()
	g.mu.Lock()
	changed := g.changed
	g.mu.Unlock()
	for {
		beats := 0
		select {
		case <-changed:
		case <-beat.C:
			beats = 1
		case <-stop.C:
			if t.forward.Stop != nil && t.forward.Stop() {
				t.fail(stage.ErrStopped)
				return
			}
			continue
		case <-done:
			return
		case <-ctx.Done():
			return
		}
		g.mu.Lock()
		changed = g.changed
		for _, p := range g.peers {
			if !here[p.member] {
				continue
			}
			if why := p.gone(beats); why != nil {
				t.lose(p.member, why)
			}
		}
		g.mu.Unlock()
	}
}

// give tells a member of its part of an attempt, when it has what it computes from.
func (p *peer) give(ctx context.Context, t *attempt, msg *pb.MemberForward) error {
	g, f := p.group, &t.forward
	g.mu.Lock()
	inputs := p.inputs
	if k := (known{t.run.id, f.Digest}); f.Conditioning != nil && !p.knows[k] {
		p.knows[k] = true
		p.send(&pb.MeetCommand{Command: &pb.MeetCommand_Conditioning{Conditioning: &pb.MemberConditioning{
			Run: t.run.id, Digest: msg.Conditioning, Data: bytes.Clone(f.Conditioning.Host()), // it is sent later
		}}})
	}
	g.mu.Unlock()
	imm := g.imm
	imm.Sequence, imm.SenderIncarnation = t.attempt, g.server.incarnation
	in := g.Stage().Inputs[f.Slot].Host()[:t.run.InputBytes()]
	if t := g.server.seatOf(g.seat(p.member)); t != nil {
		if !t.inputs().put(0, in) {
			return errClosing
		}
	} else if err := g.server.cfg.Transport.WriteImm(ctx, p.at.Address, p.node, inputs, 0, [][]byte{in}, imm); errors.Is(err, transport.ErrClosed) {
		return errLeaving
	} else if err != nil {
		return errors.New(transport.Reason(err))
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	p.send(&pb.MeetCommand{Command: &pb.MeetCommand_Forward{Forward: msg}})
	return nil
}
