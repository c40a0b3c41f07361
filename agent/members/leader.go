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
	// joinTimeout is how long a forward waits for followers that are still connecting. A follower that
	// misses it is not waited for again until it has connected.
	joinTimeout = 3 * time.Second
	// sessionIdleTimeout is how long sessions stay open after the last run, because another run often
	// follows.
	sessionIdleTimeout = 10 * time.Second
	// stopPollInterval is how often a forward checks whether it was cancelled.
	stopPollInterval = 20 * time.Millisecond
)

// Group is the leader's side of a process group.
type Group struct {
	server *Server
	plan   *pb.Plan
	imm    transport.Immediate // identifies the stage in transfers
	shard
	inbox *inbox
	wg    sync.WaitGroup

	tensorParallel bool   // each member has unique weights
	needsAll       bool   // no member can be left out, because it is tensor-parallel or sharded
	batchInvariant bool   // any partition gives bit-identical output
	trials         trials // used only by the running forward

	mu           sync.Mutex
	changed      chan struct{} // closed at each change of the fields below
	peers        []*peer       // the followers
	runs         map[string]*groupRun
	begun        uint64 // runs
	attempt      uint64
	key          transport.RemoteKey
	balancer     *balancer
	chunking     chunkTuner
	now          *attempt // that is under way
	last         *attempt // that ended well
	stopSessions context.CancelFunc
	idleTimer    *time.Timer
	unregister   func()              // removes the inbox from the server; may be nil
	timings      []timing            // of the last forward, by member
	quarantined  map[int]*quarantine // by member
	alone        error               // why the last forward did not use the available followers, or nil
	missed       bool                // the last forward failed for lack of a rank
	closed       bool
}

// Lead makes a loaded sequence-parallel member the leader of a plan's stage. The group owns the
// member.
func (s *Server) Lead(plan *pb.Plan, index int, m *group.Member) (*Group, error) {
	st := plan.Stages[index]
	return s.lead(&Group{plan: plan, shard: tokenShard{m}, batchInvariant: isBatchInvariant(m, st), needsAll: st.Exchange == ExchangeShards}, index)
}

// lead completes a group that has its plan and its shard. On an error it frees the shard.
func (s *Server) lead(g *Group, index int) (_ *Group, err error) {
	g.server, g.changed, g.runs, g.quarantined = s, make(chan struct{}), map[string]*groupRun{}, map[int]*quarantine{}
	defer func() {
		if err != nil {
			g.free()
		}
	}()
	st := g.plan.Stages[index]
	if g.inbox, err = s.newInbox(g.plan, index, group.Leader, g.shard); err != nil {
		return nil, err
	}
	g.imm = g.inbox.imm
	if g.key, err = g.inbox.open(); err != nil {
		return nil, err
	}
	g.unregister = s.registerInbox(g.memberKey(0), g.inbox)
	var planned, heads []float64
	for i, m := range st.Members {
		planned = append(planned, m.Share)
		if exchangesHeads(st) {
			heads = append(heads, m.Heads)
		}
		if i > 0 {
			g.peers = append(g.peers, &peer{group: g, member: i, at: m, node: transport.NodeID(m.Node), why: errNotConnected})
		}
	}
	g.chunking.whole = !g.batchInvariant && !st.Alike
	g.balancer, g.timings = newBalancer(planned, heads), make([]timing, len(planned))
	return g, nil
}

// change calls f with the lock held and wakes all waiters.
func (g *Group) change(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	f()
	close(g.changed)
	g.changed = make(chan struct{})
}

// Close ends the sessions and frees the memory. No forward may be under way.
func (g *Group) Close() {
	g.stop()
	g.free()
}

// Release is Close without freeing a sequence-parallel leader's stage, which the caller then owns. It
// returns nil for a tensor-parallel rank.
func (g *Group) Release() *stage.Stage {
	g.stop()
	g.closeInbox()
	return g.shard.Release()
}

// stop ends the sessions with the followers.
func (g *Group) stop() {
	g.mu.Lock()
	g.closed = true
	g.disconnect()
	if g.idleTimer != nil {
		g.idleTimer.Stop()
	}
	g.mu.Unlock()
	g.wg.Wait()
}

// memberKey returns the key that identifies a member.
func (g *Group) memberKey(member int) key {
	return key{g.plan.DeploymentId, g.plan.Epoch, g.imm.Stage, uint32(member)}
}

func (g *Group) free() {
	g.closeInbox()
	g.shard.Close()
}

func (g *Group) closeInbox() {
	if g.unregister != nil {
		g.unregister()
	}
	if g.inbox != nil {
		g.inbox.close()
		g.inbox.lender.revoke()
	}
}

// connect starts the sessions with the followers. The caller holds mu.
func (g *Group) connect() {
	if g.idleTimer != nil {
		g.idleTimer.Stop()
	}
	if g.stopSessions != nil || g.closed {
		return
	}
	ctx, cancel := context.WithCancel(context.Background())
	g.stopSessions = cancel
	for _, p := range g.peers {
		p.tried, p.why = false, errNotConnected
		g.wg.Go(func() { p.keepConnected(ctx) })
	}
}

// disconnect ends the sessions. The caller holds mu.
func (g *Group) disconnect() {
	if g.stopSessions == nil {
		return
	}
	g.stopSessions()
	g.stopSessions = nil
	for _, p := range g.peers {
		p.why, p.out, p.end = errNotConnected, nil, nil
	}
}

// groupRun is a run of all members.
type groupRun struct {
	*group.Run
	group       *Group
	id          string
	dims        graph.Dims
	program     *graph.Program
	in, out     tensor.Bytes // sizes of the stage's input and output
	work        work
	headGroups  int
	loggedAlone bool // the reason for computing alone was logged
}

// Program is the specialisation.
func (r *groupRun) Program() *graph.Program { return r.program }

// InputBytes returns the size of the stage's input.
func (r *groupRun) InputBytes() tensor.Bytes { return r.in }

// OutputBytes returns the size of the stage's output.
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
		g.connect()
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
			maps.DeleteFunc(p.conditionings, func(k conditioningKey, _ bool) bool { return k.run == r.id })
		}
		if len(g.runs) == 0 && !g.closed {
			g.idleTimer = time.AfterFunc(sessionIdleTimeout, func() {
				g.mu.Lock()
				defer g.mu.Unlock()
				if len(g.runs) == 0 {
					g.disconnect()
				}
			})
		}
	})
}

// Do runs one forward on all available members. If a member fails, the others start the forward
// again without it, unless they are sharded.
func (r *groupRun) Do(ctx context.Context, f stage.Forward) (stage.Result, error) {
	if r.group.needsAll {
		return r.group.runOnAll(ctx, r.id, f.Stop, func() (stage.Result, error) { return r.tryShards(ctx, f) })
	}
	var lost []*lostError
	for {
		here, err := r.group.awaitMembers(ctx, r, f.Stop)
		if err != nil {
			return stage.Result{}, err
		}
		lost = append(lost, r.group.disconnected()...)
		if r.needsTimeAlone() {
			clear(here[1:])
		}
		dealt, err := r.choosePartition(ctx, here)
		if err != nil {
			return stage.Result{}, err
		}
		res, err := r.group.try(ctx, r, f, dealt)
		if l, ok := errors.AsType[*lostError](err); ok {
			r.group.server.log.Warn("repeating the step without a failed member", "deployment", r.group.plan.Deployment, "node", l.Name, "error", l.Err)
			lost = append(lost, l)
			continue
		}
		res.Lost = dealt.missing(lost)
		return res, err
	}
}

// needsTimeAlone reports whether the leader computes the run's next forward alone, to measure it.
func (r *groupRun) needsTimeAlone() bool {
	g := r.group
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.balancer.needsTimeAlone() && maps.Equal(r.dims, g.balancer.dims)
}

// idleMembers returns the members that have no tokens.
func (d *partition) idleMembers() (out []int) {
	for i, p := range d.parts {
		if p.Len() == 0 {
			out = append(out, i)
		}
	}
	return out
}

// awaitMembers returns which members take part in the next forward. It waits up to joinTimeout for
// followers that are connecting.
func (g *Group) awaitMembers(ctx context.Context, r *groupRun, stop func() bool) ([]bool, error) {
	late := time.NewTimer(joinTimeout)
	defer late.Stop()
	look := time.NewTicker(stopPollInterval)
	defer look.Stop()
	for waits := true; ; {
		g.mu.Lock()
		here, coming := make([]bool, len(g.peers)+1), false
		here[0] = true
		for _, p := range g.peers {
			ok, why := p.isReady(r.id)
			if a := g.quarantined[p.member]; a != nil && time.Now().Before(a.until) {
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

// attempt is one try of the group at a forward.
type attempt struct {
	group   *Group
	attempt uint64
	run     *groupRun
	forward stage.Forward
	partition
	fail context.CancelCauseFunc

	computed time.Time          // when the leader's own part ended
	sending  time.Duration      // of the leader
	devices  []stage.DeviceTime // of the followers; guarded by Group.mu
}

// recordTiming records how long a member took, and for how long it was sending. The caller holds
// Group.mu.
func (t *attempt) recordTiming(member int, x timing, sending time.Duration) {
	g := t.group
	if g.timings[member] = x; g.tensorParallel {
		return
	}
	// While the followers pause, the leader's speed lacks the link's cost and cannot be compared with theirs.
	if t.parts[0].Len() < t.tokens || len(g.quarantined) == 0 && !g.balancer.needsTimeAlone() {
		cost := x.cost(sending)
		if t.tiles != nil {
			cost = x.overlappedCost(sending)
		}
		g.balancer.learn(member, &t.partition, cost.Seconds())
	}
}

func (g *Group) members() []*pb.Member { return g.plan.Stages[g.imm.Stage].Members }

// try runs one attempt. When a failed attempt returns, no data of it can arrive any more.
func (g *Group) try(parent context.Context, r *groupRun, f stage.Forward, d partition) (stage.Result, error) {
	ctx, fail := context.WithCancelCause(parent)
	defer fail(nil)
	t := &attempt{group: g, run: r, forward: f, partition: d, fail: fail}
	here := d.participants()
	var waitLimit time.Duration
	o := r.chooseOverlap(ctx, &d)
	msg, others := t.begin(here)
	g.change(func() { waitLimit = g.waitLimit(r.dims) })
	msg.Groups, msg.Chunks, msg.RedundantKeys, msg.SharedTail = uint32(r.headGroups), uint32(o.chunks), o.redundantKeys, o.sharedTail
	for i, x := range t.parts {
		msg.Parts[i].FirstRow, msg.Parts[i].Rows = uint64(x.First), uint64(x.Len())
	}
	for i, part := range t.heads {
		msg.Parts[i].Heads = part
	}
	var res group.Result
	err := t.execute(ctx, here, msg, others, func(x *exchange) (err error) {
		x.timeout = waitLimit
		res, err = r.Run.Do(ctx, group.Forward{
			Slot: f.Slot, Conditioning: f.Conditioning, Digest: f.Digest, Shares: t.parts, Heads: t.heads, Exchange: x, Stop: f.Stop,
			Chunks: o.chunks, RedundantKeys: o.redundantKeys, SharedTail: o.sharedTail,
		})
		return err
	})
	if err != nil {
		return stage.Result{}, err
	}
	t.learn(res, o.chunks, others)
	return stage.Result{
		Blocks: res.Blocks, Compute: res.Compute - res.Waited, Share: res.Share() * d.ofPlanned(g.plan.Stages[g.imm.Stage], 0),
		Without: t.idleMembers(), Devices: t.deviceTimes(res),
	}, nil
}

// waitLimit returns how long the leader waits for the followers in one forward, or 0 for no limit. The follower
// of a model pair may first have to swap its weights in. The caller holds mu.
func (g *Group) waitLimit(dims graph.Dims) time.Duration {
	seconds, swap := g.balancer.timeout(dims), 0.0
	for _, p := range g.peers {
		swap = max(swap, p.at.GetForecast().GetSwitchSeconds())
	}
	if seconds == 0 || g.needsAll {
		return 0
	}
	return time.Duration((seconds + swap) * float64(time.Second))
}

// begin numbers the attempt and builds the message with the participants' memory keys.
func (t *attempt) begin(here []bool) (msg *pb.MemberForward, others []target) {
	g := t.group
	g.change(func() {
		g.attempt++
		t.attempt, g.now = g.attempt, t
		msg = &pb.MemberForward{Run: t.run.id, Attempt: t.attempt, Parts: []*pb.MemberPart{{Key: g.key.Proto()}}}
		for _, p := range g.peers {
			m := &pb.MemberPart{Member: uint32(p.member)}
			if here[p.member] {
				others = append(others, target{p.member, p.at.Address, p.node, p.key, g.server.localInbox(g.memberKey(p.member))})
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

// execute sends the attempt to the followers and monitors them while do computes the leader's
// part.
func (t *attempt) execute(ctx context.Context, here []bool, msg *pb.MemberForward, others []target, do func(*exchange) error) error {
	g, fail := t.group, t.fail
	var wg sync.WaitGroup
	for _, p := range g.peers {
		if here[p.member] {
			wg.Go(func() {
				if err := p.sendForward(ctx, t, msg); errors.Is(err, errLeaving) {
					fail(err)
				} else if err != nil && ctx.Err() == nil {
					g.change(func() { g.quarantineFailed(p.member, err) }) // it may be met again, and not be written to
					t.lose(p.member, g.linkError(0, p.at.Node, err))
				}
			})
		}
	}
	watched := make(chan struct{})
	wg.Go(func() { t.watch(ctx, here, watched) })
	x := g.inbox.exchange(ctx, fail, g.server.incarnation, t.attempt, others)
	err := do(x)
	t.computed = time.Now()
	if c := context.Cause(ctx); c != nil && err != nil {
		err = c
	}
	if err != nil {
		fail(err)
	}
	x.flush()
	t.sending = x.sending.elapsed()
	close(watched)
	if u, ok := errors.AsType[*UnreachedError](err); ok {
		err = t.unreached(u)
	} else if d, ok := errors.AsType[*group.DamagedError](err); ok {
		g.change(func() { g.quarantineFailed(d.Member, d) })
		err = g.lost(d.Member, d)
	} else if errors.Is(err, errSlowLink) {
		err = t.tooSlow(others)
	}
	wg.Wait()
	g.change(func() { g.now = nil })
	if err != nil {
		return errors.Join(err, g.abort(t, here))
	}
	return nil
}

// learn updates the speeds and quarantines after a successful forward.
func (t *attempt) learn(res group.Result, chunks int, others []target) {
	g, r, transfers := t.group, t.run, t.transferTime(res, others)
	g.change(func() {
		g.last = t
		t.recordTiming(0, timing{res.Compute - res.Waited, res.Waited}, t.sending)
		g.balancer.recordLeader(r.dims, &t.partition, (res.Compute - res.Waited).Seconds())
		g.chunking.learn(r.Tokens(), chunks, res.Compute.Seconds(), avoidableWait(res.Waited, transfers, res.Blocks).Seconds())
		if len(others) > 0 && !g.needsAll {
			g.judgeFollowers(others, res.Compute.Seconds(), res.Waited.Seconds())
		}
	})
}

// abort cancels an attempt on all participants. It replaces the inbox's key, so that late writes
// are rejected.
func (g *Group) abort(t *attempt, here []bool) (err error) {
	key, err := g.inbox.open()
	g.change(func() {
		g.key = key
		for _, p := range g.peers {
			if here[p.member] {
				p.cancelled = t.attempt
				p.send(&pb.MeetCommand{Command: &pb.MeetCommand_Cancel{Cancel: t.attempt}})
			}
		}
	})
	return err
}

// watch fails the attempt when a member is lost or the forward is cancelled.
func (t *attempt) watch(ctx context.Context, here []bool, done <-chan struct{}) {
	g := t.group
	beat, stop := time.NewTicker(heartbeat), time.NewTicker(stopPollInterval)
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
			if why := p.checkAlive(beats); why != nil {
				t.lose(p.member, why)
			}
		}
		g.mu.Unlock()
	}
}

// sendForward sends a follower the conditioning, the input and then its part of an attempt.
func (p *peer) sendForward(ctx context.Context, t *attempt, msg *pb.MemberForward) error {
	g, f := p.group, &t.forward
	g.mu.Lock()
	inputs := p.inputs
	if k := (conditioningKey{t.run.id, f.Digest}); f.Conditioning != nil && !p.conditionings[k] {
		p.conditionings[k] = true
		p.send(&pb.MeetCommand{Command: &pb.MeetCommand_Conditioning{Conditioning: &pb.MemberConditioning{
			Run: t.run.id, Digest: msg.Conditioning, Data: bytes.Clone(f.Conditioning.Host()), // it is sent later
		}}})
	}
	g.mu.Unlock()
	imm := g.imm
	imm.Sequence, imm.SenderIncarnation = t.attempt, g.server.incarnation
	in := g.Stage().Inputs[f.Slot].Host()[:t.run.InputBytes()]
	if t := g.server.localFollower(g.memberKey(p.member)); t != nil {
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
