// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/activity"
	"github.com/distorch/distorch/coordinator/runcore"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// session is the endpoint's stream with one stage. It sends commands and receives heartbeats and
// events. Its goroutines only move messages, and the owner holds all other state.
type session struct {
	link     runcore.Link
	pipeline *pipeline
	stage    *pb.Stage
	ctx      context.Context
	cancel   context.CancelFunc
	out      chan *pb.StageCommand

	// Only the owner's goroutine uses the remaining fields.
	up          bool
	closed      bool // its stream has ended
	excused     bool // it is being replaced because of another failure, so its stage is not reported
	lossEmitted bool // emitStageLost was called
	lastHeard   time.Time
	clock       activity.Clock
	stallReason string // why the core reported a stage that still sends heartbeats, or empty
	ping        uint64 // number of the latest ping
	slots       []transport.RemoteKey
	replies     map[string]*reply
}

// reply is a stage's response to a command.
type reply struct {
	done    bool
	err     string
	cause   *pb.ErrorCause
	refused bool // the error is the fault of a recorded graph
}

// maxQueued limits the commands queued for a stage. The session ends if the queue overflows.
const maxQueued = 1024

func newSession(p *pipeline, l runcore.Link) *session {
	s := &session{
		link: l, pipeline: p, stage: p.stages[l.Stage], out: make(chan *pb.StageCommand, maxQueued),
		lastHeard: time.Now(), replies: map[string]*reply{},
	}
	s.ctx, s.cancel = context.WithCancel(p.owner.server.ctx)
	return s
}

// send queues a command.
func (s *session) send(c *pb.StageCommand) {
	select {
	case s.out <- c:
	default:
		s.cancel()
	}
}

// sendOnce sends a command unless one with the same key was sent before. It returns the reply,
// which may not be done yet.
func (s *session) sendOnce(key string, command func() *pb.StageCommand) *reply {
	r := s.replies[key]
	if r == nil {
		r = &reply{}
		s.replies[key] = r
		s.send(command())
	}
	return r
}

// recordReply records the stage's response to a command.
func (s *session) recordReply(key, err string, cause *pb.ErrorCause, refused bool) {
	if r := s.replies[key]; r != nil {
		r.done, r.err, r.cause, r.refused = true, err, cause, refused
	}
}

// forgetRun deletes the replies for a run, and reports whether the run was sent to the stage.
func (s *session) forgetRun(st *stageRun) bool {
	_, had := s.replies["run "+st.id]
	delete(s.replies, "run "+st.id)
	for _, d := range st.digests {
		delete(s.replies, "conditioning "+st.id+" "+d)
	}
	return had
}

// run drives the stage until the stream ends.
func (s *session) run(request *pb.AttachRequest) {
	o := s.pipeline.owner
	err := s.drive(o, request)
	s.cancel()
	o.post(func() { o.handleSessionEnd(s, err) })
}

func (s *session) drive(o *owner, request *pb.AttachRequest) error {
	stream, err := o.server.wire.drive(s.ctx, s.stage)
	if err != nil {
		return err
	}
	attach := &pb.StageCommand{Command: &pb.StageCommand_Attach{Attach: request}}
	clock := activity.NewClock(time.Now())
	if err := stream.Send(attach); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	at := first.GetAttached()
	if at == nil {
		return errors.New("the first answer is not attached")
	}
	clock.Observe(0, time.Now())
	o.post(func() {
		s.clock = clock
		o.handleAttached(s, at)
	})
	var writer sync.WaitGroup
	defer writer.Wait()
	defer s.cancel()
	writer.Go(func() { s.writeCommands(stream) })
	for {
		e, err := stream.Recv()
		if err != nil {
			return err
		}
		o.post(func() { o.handleEvent(s, e) })
	}
}

func (s *session) attachRequest(o *owner) *pb.AttachRequest {
	p := s.pipeline.Plan
	r := &pb.AttachRequest{
		Hello: o.server.cfg.Hello, Deployment: p.Deployment, DeploymentId: p.DeploymentId,
		Epoch: p.Epoch, Stage: uint32(s.pipeline.first + s.link.Stage), ExpectIncarnation: s.stage.Incarnation,
	}
	if s.link.Stage == len(s.pipeline.stages)-1 {
		r.OutputAddress = o.server.wire.address()
		for _, out := range s.pipeline.outputs {
			r.Outputs = append(r.Outputs, out.key)
		}
	}
	return r
}

// writeCommands sends the queued commands. It leaves a broken stream to the reader, which receives
// the cause.
func (s *session) writeCommands(stream stream) {
	for {
		select {
		case c := <-s.out:
			if stream.Send(c) != nil {
				return
			}
		case <-s.ctx.Done():
			return
		}
	}
}

// probeTimeout is longer than the core's own timeout.
const probeTimeout = time.Second

// probe probes the stage outside the stream. A stage that is connecting to the next one does not
// answer on the stream, and a connection may hang although the node is healthy.
func (s *session) probe(o *owner, number uint64) {
	ctx, cancel := context.WithTimeout(s.ctx, probeTimeout)
	defer cancel()
	if o.server.wire.reaches(ctx, s.stage) == nil {
		o.post(func() { o.step(runcore.Pong{Link: s.link, Number: number}) })
	}
}

// explainEnd converts the error that ended the stream to a Fault for users and an event for the
// core.
func (s *session) explainEnd(err error) (*Fault, runcore.Down) {
	p, at, down := s.pipeline, s.link.Stage, runcore.Down{Link: s.link}
	reason, code := reasonOf(err), status.Code(err)
	cause := transport.CauseOf(err)
	var f *Fault
	switch next := at + 1; {
	case s.up && code == codes.Aborted:
		f = p.newFault(at, pb.StageFault_STALE_EPOCH, fmt.Sprintf("ended the session at epoch %d: %s", p.Plan.Epoch, reason))
		down.Cause = runcore.Unready
	case s.up:
		f = p.newFault(at, pb.StageFault_PEER_UNREACHABLE, "is gone: "+reason)
	case cause.GetCode() == pb.ErrorCause_NEXT_STAGE_UNREACHABLE && next < len(p.stages):
		f = p.newFault(next, pb.StageFault_PEER_UNREACHABLE, "cannot be reached by node "+s.stage.NodeName+": "+cause.Detail)
		down.Peer = p.stages[next].Node
	case code == codes.Unavailable:
		f = p.newFault(at, pb.StageFault_PEER_UNREACHABLE, "cannot be reached at "+s.stage.Address+": "+reason)
		if transport.IsRefused(err) {
			down.Cause = runcore.Refused
		}
	default:
		f = p.newFault(at, pb.StageFault_FRAME_REFUSED, "refused the plan: "+reason)
		if down.Cause = runcore.Unready; cause.GetCode() == pb.ErrorCause_RESTARTED {
			down.Cause = runcore.Restarted
		}
	}
	f.cause, down.Why = cause, f.Reason
	return f, down
}

// timeoutReason returns why a session is given up although its stream is open. A stage whose device
// hangs still sends heartbeats, so only a long gap in them is reported as silence.
func (s *session) timeoutReason() string {
	if quiet := time.Since(s.lastHeard); quiet > heartbeatTimeout {
		return fmt.Sprintf("has been silent for %.1f s; it is frozen or its link is cut", quiet.Seconds())
	}
	return cmp.Or(s.stallReason, "sends heartbeats, but its session makes no progress")
}

func reasonOf(err error) string {
	if errors.Is(err, io.EOF) {
		return "it ended the session"
	}
	return transport.Reason(err)
}
