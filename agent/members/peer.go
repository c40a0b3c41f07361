// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

const (
	heartbeat = 250 * time.Millisecond
	// maxMissedHeartbeats is how many heartbeats a follower may miss during an attempt. That is 2 s,
	// as between an endpoint and its stages.
	maxMissedHeartbeats = 8
	// reconnectInterval is the pause between attempts to connect to a follower.
	reconnectInterval = 500 * time.Millisecond
	// maxQueued is how many commands wait for a member that does not read.
	maxQueued = 256
)

// peer is the leader's view of a follower. Group.mu guards the mutable fields.
type peer struct {
	group  *Group
	member int
	at     *pb.Member
	node   transport.NodeID

	tried         bool // a connection attempt has completed
	out           chan *pb.MeetCommand
	end           context.CancelCauseFunc // of its session
	why           error                   // why it is not connected; nil if it is
	inputs        transport.RemoteKey
	key           transport.RemoteKey      // of its rows
	cancelled     uint64                   // its last cancelled attempt
	after         uint64                   // the one that key was made after
	missedBeats   int                      // heartbeats since its last message
	late          bool                     // a forward has waited for it in vain
	runs          map[string]error         // that it has begun; an error: it cannot
	conditionings map[conditioningKey]bool // already sent
}

// conditioningKey identifies a conditioning within a run. Another run may have the same digest
// with other dimensions.
type conditioningKey struct {
	run    string
	digest [32]byte
}

// timing is how long a member computed and waited in its last forward.
type timing struct{ compute, waiting time.Duration }

// cost returns the time that a member's tokens took: its computing, and the part of its waiting
// that the link explains. That is its own sending, and as much again for the answers. A member
// behind a slow link is idle too, but more tokens would only give it more to send.
func (t timing) cost(sending time.Duration) time.Duration {
	return t.compute + min(t.waiting, 2*sending)
}

// overlappedCost is cost for a coded state. A member then sends during most of its computing, so
// only the sending beyond that explains a wait. Any other wait is for a slower member.
func (t timing) overlappedCost(sending time.Duration) time.Duration {
	return t.compute + min(t.waiting, max(sending-t.compute, 0))
}

var errNotConnected = errors.New("it is not connected yet")

// keepConnected connects to the follower and reconnects after each failure, until ctx ends.
func (p *peer) keepConnected(ctx context.Context) {
	said := "" // of why it is not there
	for {
		err, met := p.runSession(ctx), false
		p.group.change(func() {
			if ctx.Err() == nil { // else the next one may have begun
				met = p.tried && p.why == nil
				p.ended(err)
			}
		})
		if ctx.Err() == nil && (met || err.Error() != said) {
			said = err.Error()
			p.group.server.log.Info("group member is not connected", "deployment", p.group.plan.Deployment, "node", p.at.NodeName, "error", err)
		}
		if !backoff.Sleep(ctx, reconnectInterval) {
			return
		}
	}
}

// ended notes that the member has no session. It needs Group.mu.
func (p *peer) ended(why error) {
	p.tried, p.why, p.out, p.end = true, why, nil, nil
	p.group.withdrawReports(p.member)
}

// runSession runs one session and returns why it ended.
func (p *peer) runSession(parent context.Context) error {
	g := p.group
	ctx, end := context.WithCancelCause(parent)
	defer end(nil)
	late := time.AfterFunc(maxMissedHeartbeats*heartbeat, func() { end(errors.New("it did not answer")) })
	defer late.Stop()
	var stream leaderStream
	if p.at.Node == g.server.cfg.Hello.Node {
		here := g.server.connectLocal(ctx)
		defer func() { end(nil); <-here.ended }()
		stream = here
	} else {
		conn, err := g.server.cfg.Transport.Dial(p.at.Address, p.node)
		if err != nil {
			return err
		}
		if stream, err = pb.NewStageServiceClient(conn).Meet(ctx); err != nil {
			return cause(ctx, err)
		}
	}
	// An error of Send says less than the status that Recv then has.
	_ = stream.Send(&pb.MeetCommand{Command: &pb.MeetCommand_Request{Request: &pb.MeetRequest{
		Hello: g.server.cfg.Hello, Deployment: g.plan.Deployment, DeploymentId: g.plan.DeploymentId, Epoch: g.plan.Epoch,
		Stage: g.imm.Stage, Member: uint32(p.member), ExpectIncarnation: p.at.Incarnation,
	}}})
	first, err := stream.Recv()
	if err != nil {
		return cause(ctx, err)
	}
	late.Stop()
	met := first.GetMet()
	inputs, err := transport.KeyFromProto(met.GetInputs())
	if err != nil {
		return err
	}
	out := make(chan *pb.MeetCommand, maxQueued)
	g.change(func() {
		if ctx.Err() != nil {
			return // the next one may have begun
		}
		if p.tried && p.why != nil {
			g.reconnected(p.member)
		}
		p.tried, p.why, p.out, p.end, p.inputs, p.missedBeats = true, nil, out, end, inputs, 0
		p.key, p.cancelled, p.after, p.runs, p.conditionings = transport.RemoteKey{}, 0, 0, map[string]error{}, map[conditioningKey]bool{}
		for id, r := range g.runs {
			p.send(beginRun(id, r))
		}
	})
	written := make(chan struct{})
	go func() {
		defer close(written)
		p.write(ctx, stream, out)
	}()
	defer func() { end(nil); <-written }()
	for {
		e, err := stream.Recv()
		if err != nil {
			return cause(ctx, err)
		}
		g.change(func() {
			if ctx.Err() == nil {
				p.handleEvent(e)
			}
		})
	}
}

// cause is why a session ended: a reason of this side, or what gRPC says.
func cause(ctx context.Context, err error) error {
	if c := context.Cause(ctx); c != nil && !errors.Is(c, context.Canceled) {
		return c
	}
	if transport.CauseOf(err).GetCode() == pb.ErrorCause_FREED {
		return errClosing
	}
	return errors.New(transport.Reason(err))
}

func (p *peer) write(ctx context.Context, stream leaderStream, out <-chan *pb.MeetCommand) {
	beat := time.NewTicker(heartbeat)
	defer beat.Stop()
	for {
		var c *pb.MeetCommand
		select {
		case c = <-out:
		case <-beat.C:
			c = &pb.MeetCommand{Command: &pb.MeetCommand_Heartbeat{Heartbeat: durationpb.New(heartbeat)}}
		case <-ctx.Done():
			return
		}
		if stream.Send(c) != nil {
			return // the reader of the stream knows why
		}
	}
}

// send queues a command for a member that is here. It needs Group.mu.
func (p *peer) send(c *pb.MeetCommand) {
	if p.out == nil {
		return
	}
	select {
	case p.out <- c:
	default:
		p.end(errors.New("command queue is full: the member is not reading"))
	}
}

// handleEvent processes an event from the follower. The caller holds Group.mu.
func (p *peer) handleEvent(ev *pb.MeetEvent) {
	p.missedBeats = 0
	switch e := ev.Event.(type) {
	case *pb.MeetEvent_RunReady:
		p.runs[e.RunReady.Run] = nil
		if e.RunReady.Error != "" {
			p.runs[e.RunReady.Run] = errors.New(e.RunReady.Error)
		}
	case *pb.MeetEvent_Opened:
		key, err := transport.KeyFromProto(e.Opened.Key)
		if err != nil {
			p.end(err)
			return
		}
		p.key, p.after = key, e.Opened.After
	case *pb.MeetEvent_Done:
		for _, t := range []*attempt{p.group.now, p.group.last} {
			if t != nil && t.attempt == e.Done.Attempt {
				t.recordFollower(p.member, e.Done)
			}
		}
	case *pb.MeetEvent_Fault:
		clear(p.conditionings) // it may lack one
		if t := p.group.now; t != nil && t.attempt == e.Fault.Attempt {
			t.handleFault(p.member, e.Fault.Culprit, errors.New(e.Fault.Message))
		}
	}
}

// checkAlive adds missed heartbeats and returns an error if the follower is disconnected or
// unresponsive. The caller holds Group.mu.
func (p *peer) checkAlive(beats int) error {
	if p.missedBeats += beats; p.why != nil || p.missedBeats <= maxMissedHeartbeats {
		return p.why
	}
	why := fmt.Errorf("it has been unresponsive for %v; it is frozen or its link is down", maxMissedHeartbeats*heartbeat)
	p.end(why)
	p.group.withdrawReports(p.member)
	return why
}

func beginRun(id string, r *groupRun) *pb.MeetCommand {
	return &pb.MeetCommand{Command: &pb.MeetCommand_BeginRun{BeginRun: &pb.BeginStageRun{Run: id, Dims: r.dims}}}
}

// isReady reports whether the follower can take part in the next forward of a run. False with a
// nil error means that it may be ready soon. The caller holds Group.mu.
func (p *peer) isReady(run string) (ok bool, why error) {
	switch begun, told := p.runs[run]; {
	case !p.tried:
		return false, nil
	case p.why != nil:
		return false, p.why
	case !told || p.key.Bytes == 0 || p.after < p.cancelled:
		return false, nil
	case begun != nil:
		return false, fmt.Errorf("it cannot compute the run: %w", begun)
	}
	return true, nil
}
