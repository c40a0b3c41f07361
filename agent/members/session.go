// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

const (
	maxRuns         = 64 // of one session
	maxConditioning = 16 // of one run
	maxChunks       = 64 // of one member's rows
)

// session is a follower's session with the leader. One goroutine reads commands and another
// executes them in order, so that a running forward can be cancelled.
type session struct {
	seat   *Seat
	ctx    context.Context
	end    context.CancelCauseFunc
	over   chan struct{} // closed when another may begin
	work   chan *pb.MeetCommand
	events chan *pb.MeetEvent

	runs    map[string]*followerRun // the working goroutine's
	release func()                  // of the node, which is not idle while there are runs

	mu        sync.Mutex
	cancelled uint64 // attempts up to this number are cancelled
	cancel    context.CancelCauseFunc
}

// followerRun is a follower's state of a run.
type followerRun struct {
	shardRun
	conditioning map[[32]byte]engine.Buffer
	refused      error // why the last conditioning was not stored
}

var (
	errReplaced  = errors.New("the group leader began another session")
	errCancelled = errors.New("the attempt was cancelled")
)

// serveSession serves a session until its stream ends or the member is closed.
func (t *Seat) serveSession(stream followerStream) error {
	ctx, end := context.WithCancelCause(stream.Context())
	defer end(nil)
	s := &session{
		seat: t, ctx: ctx, end: end, over: make(chan struct{}),
		work: make(chan *pb.MeetCommand, maxQueued), events: make(chan *pb.MeetEvent, maxQueued), runs: map[string]*followerRun{},
	}
	if err := t.enter(s); err != nil {
		return err
	}
	region, err := t.server.cfg.Transport.Register(t.Stage().Inputs[0].Host(), transport.NoCompletions(), transport.AtEpoch(t.plan.Epoch), transport.ForPeer(transport.NodeID(t.leader.Node)))
	if err != nil {
		t.leave(s)
		return status.Error(codes.Internal, err.Error())
	}
	in := &localBuffer{memory: t.Stage().Inputs[0].Host()}
	t.mu.Lock()
	t.in = in
	t.mu.Unlock()
	var wg sync.WaitGroup
	defer func() {
		end(io.EOF)
		wg.Wait()
		region.Deregister()
		in.close()
		t.leave(s)
	}()
	s.sendEvent(&pb.MeetEvent{Event: &pb.MeetEvent_Met{Met: &pb.MeetResponse{Hello: t.server.cfg.Hello, Inputs: region.Key().Proto()}}})
	if err := s.open(0); err != nil {
		return status.Error(codes.Internal, err.Error())
	}
	wg.Go(s.execute)
	go s.read(stream) // gRPC ends Recv when this returns
	beat := time.NewTicker(heartbeat)
	defer beat.Stop()
	for {
		var e *pb.MeetEvent
		select {
		case e = <-s.events:
		case <-beat.C:
			e = &pb.MeetEvent{Event: &pb.MeetEvent_Heartbeat{Heartbeat: durationpb.New(heartbeat)}}
		case <-ctx.Done():
			if why := context.Cause(ctx); !errors.Is(why, io.EOF) && !errors.Is(why, context.Canceled) {
				return abortSession(why)
			}
			return nil
		}
		if err := stream.Send(e); err != nil {
			return err
		}
	}
}

// abortSession returns the gRPC error with which a follower ends a session.
func abortSession(why error) error {
	cause := &pb.ErrorCause{}
	if errors.Is(why, errClosing) {
		cause.Code = pb.ErrorCause_FREED
	}
	return transport.Errorf(codes.Aborted, cause, "%s", why)
}

// enter makes s the seat's session. A later one takes the place of an earlier one, which
// has failed.
func (t *Seat) enter(s *session) error {
	return serve.Enter(s.ctx, func() (*serve.Former, error) {
		t.mu.Lock()
		defer t.mu.Unlock()
		old := t.session
		switch {
		case t.closed:
			return nil, abortSession(errClosing)
		case old == nil:
			t.session = s
			return nil, nil // the place is taken
		}
		return &serve.Former{End: func() { old.end(errReplaced) }, Over: old.over}, nil
	})
}

func (t *Seat) leave(s *session) {
	t.mu.Lock()
	t.session = nil
	t.mu.Unlock()
	close(s.over)
}

// sendEvent queues an event. If the leader does not read its events, the session ends.
func (s *session) sendEvent(e *pb.MeetEvent) {
	select {
	case s.events <- e:
	default:
		s.end(errors.New("event queue is full: the group leader is not reading"))
	}
}

// open registers the inbox under a new key, which attempts up to after do not know.
func (s *session) open(after uint64) error {
	key, err := s.seat.inbox.open()
	if err == nil {
		s.sendEvent(&pb.MeetEvent{Event: &pb.MeetEvent_Opened{Opened: &pb.MemberOpened{Key: key.Proto(), After: after}}})
	}
	return err
}

// read queues commands, and cancels at once.
func (s *session) read(stream followerStream) {
	for {
		c, err := stream.Recv()
		if err != nil {
			s.end(io.EOF)
			return
		}
		switch x := c.Command.(type) {
		case *pb.MeetCommand_Heartbeat:
			continue // a long forward must not keep what comes behind them
		case *pb.MeetCommand_Cancel:
			s.mu.Lock()
			s.cancelled = max(s.cancelled, x.Cancel)
			if s.cancel != nil {
				s.cancel(errCancelled)
			}
			s.mu.Unlock()
		}
		select {
		case s.work <- c:
		case <-s.ctx.Done():
			return
		}
	}
}

// execute runs commands until the session ends.
func (s *session) execute() {
	defer func() {
		for id := range s.runs {
			s.closeRun(id)
		}
	}()
	for {
		select {
		case c := <-s.work:
			s.command(c)
		case <-s.ctx.Done():
			return
		}
	}
}

func (s *session) command(c *pb.MeetCommand) {
	switch c := c.Command.(type) {
	case *pb.MeetCommand_BeginRun:
		ready := &pb.RunReady{Run: c.BeginRun.Run}
		if err := s.begin(c.BeginRun); err != nil {
			ready.Error = err.Error()
		}
		s.sendEvent(&pb.MeetEvent{Event: &pb.MeetEvent_RunReady{RunReady: ready}})
	case *pb.MeetCommand_Conditioning:
		if r := s.runs[c.Conditioning.Run]; r != nil { // else it has ended, or could not begin
			r.refused = s.storeConditioning(r, c.Conditioning)
		}
	case *pb.MeetCommand_Forward:
		s.forward(c.Forward)
	case *pb.MeetCommand_Cancel:
		if err := s.open(c.Cancel); err != nil {
			s.end(err)
		}
	case *pb.MeetCommand_EndRun:
		s.closeRun(c.EndRun)
	default:
		s.end(errors.New("the group leader sent a command that this agent does not know; update the agent"))
	}
}

func (s *session) begin(req *pb.BeginStageRun) error {
	if len(s.runs) >= maxRuns {
		return fmt.Errorf("%d runs are open on this member, the limit", maxRuns)
	}
	run, err := s.seat.followRun(s.ctx, s.seat.plan.Stages[s.seat.key.stage], graph.Dims(req.Dims))
	if err != nil {
		return err
	}
	s.closeRun(req.Run)
	if open := s.seat.server.cfg.Open; open != nil && s.release == nil {
		s.release = open()
	}
	s.runs[req.Run] = &followerRun{shardRun: run, conditioning: map[[32]byte]engine.Buffer{}}
	s.seat.server.runs.Add(1)
	s.seat.turns.BeginRun(s.ctx)
	return nil
}

func (s *session) closeRun(run string) {
	r := s.runs[run]
	if r == nil {
		return
	}
	delete(s.runs, run)
	s.seat.server.runs.Add(-1)
	r.Close()
	for _, b := range r.conditioning {
		b.Free()
	}
	s.seat.turns.EndRun()
	if len(s.runs) == 0 && s.release != nil {
		s.release()
		s.release = nil
	}
}

// storeConditioning stores a conditioning for the run's forwards.
func (s *session) storeConditioning(r *followerRun, c *pb.MemberConditioning) error {
	digest, err := hex.DecodeString(c.Digest)
	switch {
	case err != nil || len(digest) != graph.DigestBytes:
		return fmt.Errorf("digest %.80q is not %d bytes in hex", c.Digest, graph.DigestBytes)
	case r.conditioning[[32]byte(digest)] != nil:
		return nil // it is told again after an error
	case len(r.conditioning) >= maxConditioning:
		return fmt.Errorf("a run holds %d conditionings, the limit", maxConditioning)
	}
	b, err := s.seat.Stage().HostBuffer(graph.ConditioningLayout(r.Program()).Bytes)
	if err != nil {
		return fmt.Errorf("memory for the conditioning: %w", err)
	}
	if len(b.Host()) != len(c.Data) {
		b.Free()
		return fmt.Errorf("a conditioning of %d bytes where the run's dimensions give %d", len(c.Data), len(b.Host()))
	}
	copy(b.Host(), c.Data)
	r.conditioning[[32]byte(digest)] = b
	return nil
}

// forward computes this member's part of an attempt and says how it went.
func (s *session) forward(m *pb.MemberForward) {
	ctx, giveUp := context.WithCancelCause(s.ctx)
	defer giveUp(nil)
	s.mu.Lock()
	if s.cancel = giveUp; m.Attempt <= s.cancelled {
		giveUp(errCancelled)
	}
	s.mu.Unlock()
	err := s.computePart(ctx, giveUp, m)
	if err == nil {
		return
	}
	if why := context.Cause(ctx); why != nil {
		err = why
	}
	if errors.Is(err, errCancelled) {
		return
	}
	if errors.Is(err, errLeaving) {
		s.end(err)
		return
	}
	_, isDamaged := errors.AsType[*group.DamagedError](err) // which is not the device's fault
	f := &pb.MemberFault{Attempt: m.Attempt, Message: err.Error()}
	if u, ok := errors.AsType[*UnreachedError](err); ok {
		f.Culprit = u.Node
		if leader := s.seat.leader; u.Node == leader.Node { // which did reach this one
			f.Message = fmt.Sprintf("it cannot reach node %s at %s, although that node reaches it: %s; if this lasts, `distorch doctor` on either machine finds the cause",
				leader.NodeName, leader.Address, u.reason())
		} else if _, ok := s.seat.shard.(weightShard); ok { // the first one names both
			f.Message = u.reason()
		}
	} else if failed := s.seat.server.cfg.Failed; failed != nil && !isDamaged && s.ctx.Err() == nil {
		defer failed(s.seat.plan.Stages[s.seat.key.stage].Members[s.seat.key.member].Device, err)
	}
	s.seat.server.log.Warn("part of a forward failed", "deployment", s.seat.plan.Deployment, "error", err)
	s.sendEvent(&pb.MeetEvent{Event: &pb.MeetEvent_Fault{Fault: f}})
}

func (s *session) computePart(ctx context.Context, fail context.CancelCauseFunc, m *pb.MemberForward) error {
	t := s.seat
	r := s.runs[m.Run]
	if r == nil {
		return fmt.Errorf("run %.40q is not open on this member", m.Run)
	}
	tokens, err := r.check(m, t.leader.NodeName)
	if err != nil {
		return err
	}
	members := t.plan.Stages[t.key.stage].Members
	f := group.Forward{
		Shares: make([]shares.Span, len(members)), Heads: make([]float64, len(members)), Rank: int(t.key.member), Stop: func() bool { return ctx.Err() != nil },
		Chunks: int(min(m.Chunks, maxChunks)), RedundantKeys: m.RedundantKeys, SharedTail: m.SharedTail,
	}
	if m.Conditioning != "" {
		digest, err := hex.DecodeString(m.Conditioning)
		if err != nil || len(digest) != graph.DigestBytes {
			return fmt.Errorf("digest %.80q is not %d bytes in hex", m.Conditioning, graph.DigestBytes)
		}
		name := [32]byte(digest)
		f.Digest = name
		if f.Conditioning = r.conditioning[name]; f.Conditioning == nil && r.refused != nil {
			return r.refused
		} else if f.Conditioning == nil {
			return fmt.Errorf("conditioning %x is not here", name[:8])
		}
	}
	var others []target
	for _, p := range m.Parts {
		if int(p.Member) >= len(members) || p.FirstRow > tokens || p.Rows > tokens {
			return fmt.Errorf("member %d of %d with %d tokens from %d on", p.Member, len(members), p.Rows, p.FirstRow)
		}
		f.Shares[p.Member] = shares.Span{First: int64(p.FirstRow), End: int64(p.FirstRow + p.Rows)}
		f.Heads[p.Member] = p.Heads
		if p.Member == t.key.member || p.Key == nil {
			continue // it is this one, or takes no part
		}
		key, err := transport.KeyFromProto(p.Key)
		if err != nil {
			return err
		}
		if x := members[p.Member]; x != nil {
			at := t.key
			at.member = p.Member
			others = append(others, target{int(p.Member), x.Address, transport.NodeID(x.Node), key, t.server.localInbox(at)})
		}
	}
	endTurn, err := t.turns.Take(context.WithoutCancel(ctx))
	if err != nil {
		return err
	}
	defer endTurn()
	var done *serve.Part
	end := t.server.cfg.Work(t.Session())
	defer func() { end(done) }()
	x := t.inbox.exchange(ctx, fail, t.server.incarnation, m.Attempt, others)
	stalledBefore := stalled(t.Stage())
	res, err := r.compute(ctx, x, f)
	if err != nil {
		fail(err)
	} else {
		s.reportDone(m.Attempt, res, x, stalled(t.Stage())-stalledBefore)
	}
	x.flush()
	if err == nil && ctx.Err() != nil {
		err = stage.ErrStopped // its rows did not all get there
	}
	if fraction, ok := r.workDone(t.plan.Stages[t.key.stage], f); ok && err == nil {
		done = &serve.Part{
			Plan: t.plan, Stage: int(t.key.stage), Member: f.Rank, Ran: r.Program(), Placed: t.Stage().Program(),
			Compute: res.Compute - res.Waited, Share: res.Share() * fraction,
		}
	}
	return err
}
