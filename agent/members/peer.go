// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/internal/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

const (
	heartbeat = 250 * time.Millisecond
	// silent is how many of the leader's heartbeats a member may say nothing in an attempt:
	// 2 s, as for an endpoint and its stages.
	silent = 8
	// meetAgain is between tries to meet a member that is not there.
	meetAgain = 500 * time.Millisecond
	// maxQueued is how many commands wait for a member that does not read.
	maxQueued = 256
)

// peer is a further member, to the one that leads. Group.mu guards what changes.
type peer struct {
	group  *Group
	member int
	at     *pb.Member
	node   transport.NodeID

	tried  bool // it was met or could not be
	out    chan *pb.MeetCommand
	end    context.CancelCauseFunc // of its session
	why    error                   // it is not here; nil: it is
	inputs transport.RemoteKey
	key    transport.RemoteKey // of its rows
	given  uint64              // the last attempt that was given up, with a part of its
	after  uint64              // the one that key was made after
	quiet  int                 // heartbeats without a word
	late   bool                // a forward has waited for it in vain
	runs   map[string]error    // that it has begun; an error: it cannot
	knows  map[known]bool      // conditionings that it has
}

// known is a conditioning of a run: others may have the same one in other dimensions, and
// so at another length.
type known struct {
	run    string
	digest [32]byte
}

// took is how long a member computed and waited in its last forward.
type took struct{ compute, waiting time.Duration }

var errNotMet = errors.New("it was not met yet")

// hold meets the member until ctx ends, again after each break.
func (p *peer) hold(ctx context.Context) {
	said := "" // of why it is not there
	for {
		err, met := p.meet(ctx), false
		p.group.change(func() {
			if ctx.Err() == nil { // else the next one may have begun
				met = p.tried && p.why == nil
				p.ended(err)
			}
		})
		if ctx.Err() == nil && (met || err.Error() != said) {
			said = err.Error()
			p.group.server.log.Info("member not there", "deployment", p.group.plan.Deployment, "node", p.at.NodeName, "error", err)
		}
		if !backoff.Sleep(ctx, meetAgain) {
			return
		}
	}
}

// ended notes that the member has no session. It needs Group.mu.
func (p *peer) ended(why error) {
	p.tried, p.why, p.out, p.end = true, why, nil, nil
	p.group.pardon(p.member)
}

// meet is one session; it ends with the reason.
func (p *peer) meet(parent context.Context) error {
	g := p.group
	ctx, end := context.WithCancelCause(parent)
	defer end(nil)
	late := time.AfterFunc(silent*heartbeat, func() { end(errors.New("it did not answer")) })
	defer late.Stop()
	var stream command
	if p.at.Node == g.server.cfg.Hello.Node {
		here := g.server.inside(ctx)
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
		p.tried, p.why, p.out, p.end, p.inputs, p.quiet = true, nil, out, end, inputs, 0
		p.key, p.given, p.after, p.runs, p.knows = transport.RemoteKey{}, 0, 0, map[string]error{}, map[known]bool{}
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
				p.heard(e)
			}
		})
	}
}

// cause is why a session ended: a reason of this side, or what gRPC says.
func cause(ctx context.Context, err error) error {
	if c := context.Cause(ctx); c != nil && !errors.Is(c, context.Canceled) {
		return c
	}
	return errors.New(transport.Reason(err))
}

func (p *peer) write(ctx context.Context, stream command, out <-chan *pb.MeetCommand) {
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
		p.end(errors.New("it does not read what it is told"))
	}
}

// heard takes what the member says. It needs Group.mu.
func (p *peer) heard(ev *pb.MeetEvent) {
	p.quiet = 0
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
				t.did(p.member, took{e.Done.Compute.AsDuration(), e.Done.Waiting.AsDuration()})
			}
		}
	case *pb.MeetEvent_Fault:
		clear(p.knows) // it may lack one
		if t := p.group.now; t != nil && t.attempt == e.Fault.Attempt {
			t.blame(p.member, e.Fault.Culprit, errors.New(e.Fault.Message))
		}
	}
}

// gone counts heartbeats for which a member is waited for, and says why that is in vain; nil
// where it is not. It needs Group.mu.
func (p *peer) gone(beats int) error {
	if p.quiet += beats; p.why != nil || p.quiet <= silent {
		return p.why
	}
	why := fmt.Errorf("it has been silent for %v; it is frozen or its link is cut", silent*heartbeat)
	p.end(why)
	p.group.pardon(p.member)
	return why
}

func beginRun(id string, r *groupRun) *pb.MeetCommand {
	return &pb.MeetCommand{Command: &pb.MeetCommand_BeginRun{BeginRun: &pb.BeginStageRun{Run: id, Dims: r.dims}}}
}

// here says whether the member may have a part in the next forward of a run, and why not; an
// empty reason is that it may soon. It needs Group.mu.
func (p *peer) here(run string) (ok bool, why error) {
	switch begun, told := p.runs[run]; {
	case !p.tried:
		return false, nil
	case p.why != nil:
		return false, p.why
	case !told || p.key.Bytes == 0 || p.after < p.given:
		return false, nil
	case begun != nil:
		return false, fmt.Errorf("it cannot compute the run: %w", begun)
	}
	return true, nil
}
