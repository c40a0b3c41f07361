// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/runcore"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// session is the endpoint's with one stage: commands down, heartbeats and events up.
// Its goroutines move messages; all else is the owner's.
type session struct {
	link   runcore.Link
	placed *placed
	stage  *pb.Stage
	ctx    context.Context
	end    context.CancelFunc
	out    chan *pb.StageCommand

	// the owner's
	up             bool
	gone           bool // its stream has ended
	excused        bool // it is replaced for what another one did
	told           bool // that it was lost
	heard          time.Time
	underSuspicion string // the core's reason against a stage that still sends heartbeats; empty: none
	ping           uint64 // the newest
	slots          []transport.RemoteKey
	replies        map[string]*reply
}

// reply is what a stage says to a command.
type reply struct {
	done bool
	err  string
}

// maxQueued is how many commands wait for a stage that does not read; beyond it the
// session ends.
const maxQueued = 1024

func newSession(p *placed, l runcore.Link) *session {
	s := &session{
		link: l, placed: p, stage: p.stages[l.Stage], out: make(chan *pb.StageCommand, maxQueued),
		heard: time.Now(), replies: map[string]*reply{},
	}
	s.ctx, s.end = context.WithCancel(p.owner.server.ctx)
	return s
}

// send queues a command.
func (s *session) send(c *pb.StageCommand) {
	select {
	case s.out <- c:
	default:
		s.end()
	}
}

// ask sends a command once and has what the stage has said to it.
func (s *session) ask(key string, command func() *pb.StageCommand) *reply {
	r := s.replies[key]
	if r == nil {
		r = &reply{}
		s.replies[key] = r
		s.send(command())
	}
	return r
}

// answered takes what the stage says to a command.
func (s *session) answered(key, err string) {
	if r := s.replies[key]; r != nil {
		r.done, r.err = true, err
	}
}

// forget drops what is known of a run; it says whether the stage has it.
func (s *session) forget(st *staged) bool {
	_, had := s.replies["run "+st.id]
	delete(s.replies, "run "+st.id)
	for _, d := range st.digests {
		delete(s.replies, "conditioning "+st.id+" "+d)
	}
	return had
}

// run drives the stage until the stream ends.
func (s *session) run(request *pb.AttachRequest) {
	o := s.placed.owner
	err := s.drive(o, request)
	s.end()
	o.do(func() { o.ended(s, err) })
}

func (s *session) drive(o *owner, request *pb.AttachRequest) error {
	stream, err := o.server.wire.drive(s.ctx, s.stage)
	if err != nil {
		return err
	}
	attach := &pb.StageCommand{Command: &pb.StageCommand_Attach{Attach: request}}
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
	o.do(func() { o.attached(s, at) })
	var writer sync.WaitGroup
	defer writer.Wait()
	defer s.end()
	writer.Go(func() { s.write(stream) })
	for {
		e, err := stream.Recv()
		if err != nil {
			return err
		}
		o.do(func() { o.handleEvent(s, e) })
	}
}

func (s *session) request(o *owner) *pb.AttachRequest {
	p := s.placed.Plan
	r := &pb.AttachRequest{
		Hello: o.server.cfg.Hello, Deployment: p.Deployment, DeploymentId: p.DeploymentId,
		Epoch: p.Epoch, Stage: uint32(s.placed.first + s.link.Stage), ExpectIncarnation: s.stage.Incarnation,
	}
	if s.link.Stage == len(s.placed.stages)-1 {
		r.OutputAddress = o.server.wire.address()
		for _, out := range s.placed.outputs {
			r.Outputs = append(r.Outputs, out.key)
		}
	}
	return r
}

// write sends what is queued. A broken stream is found by its reader, which knows why.
func (s *session) write(stream stream) {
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
		o.do(func() { o.step(runcore.Pong{Link: s.link, Number: number}) })
	}
}

// explainEnd explains the end of the stream, in words and for the core.
func (s *session) explainEnd(err error) (*Fault, runcore.Down) {
	p, at, down := s.placed, s.link.Stage, runcore.Down{Link: s.link}
	reason, code := reasonOf(err), status.Code(err)
	behind, unreached := notReached(err)
	var f *Fault
	switch next := at + 1; {
	case s.up && code == codes.Aborted:
		f = p.fault(at, pb.StageFault_STALE_EPOCH, fmt.Sprintf("ended the session at epoch %d: %s", p.Plan.Epoch, reason))
		down.Cause = runcore.Unready
	case s.up:
		f = p.fault(at, pb.StageFault_PEER_UNREACHABLE, "is gone: "+reason)
	case unreached && next < len(p.stages):
		f = p.fault(next, pb.StageFault_PEER_UNREACHABLE, "cannot be reached by node "+s.stage.NodeName+": "+behind)
		down.Peer = p.stages[next].Node
	case code == codes.Unavailable:
		f = p.fault(at, pb.StageFault_PEER_UNREACHABLE, "cannot be reached at "+s.stage.Address+": "+reason)
		if strings.Contains(reason, "refused") { // what TCP says in gRPC's words
			down.Cause = runcore.Refused
		}
	default:
		f = p.fault(at, pb.StageFault_FRAME_REFUSED, "refused the plan: "+reason)
		if down.Cause = runcore.Unready; strings.Contains(reason, "was restarted since the plan") {
			down.Cause = runcore.Restarted
		}
	}
	down.Why = f.Reason
	return f, down
}

// silence returns why a session is given up although its stream is open. A stage whose device
// hangs still sends heartbeats, so only a long gap in them is reported as silence.
func (s *session) silence() string {
	if quiet := time.Since(s.heard); quiet > heartbeatTimeout {
		return fmt.Sprintf("has been silent for %.1f s; it is frozen or its link is cut", quiet.Seconds())
	}
	return cmp.Or(s.underSuspicion, "sends heartbeats, but its session makes no progress")
}

// notReached says of an agent's error whether the next stage keeps it from attaching, and
// what is wrong there: a connection that is refused is not the agent's own.
func notReached(err error) (why string, ok bool) {
	at, ok := strings.CutPrefix(status.Convert(err).Message(), "cannot attach to the next stage on ")
	if !ok || status.Code(err) != codes.Unavailable {
		return "", false
	}
	if _, inner, found := strings.Cut(at, ": "); found { // behind its name and address
		at = inner
	}
	return transport.Reason(errors.New(at)), true
}

// driver is the coordinator that a stage says it is driven by, or empty.
func driver(f *Fault) string {
	_, after, found := strings.Cut(f.Reason, "is driven by another coordinator, node ")
	if !found {
		return ""
	}
	id, _, _ := strings.Cut(after, ";")
	return id
}

func reasonOf(err error) string {
	if errors.Is(err, io.EOF) {
		return "it ended the session"
	}
	return transport.Reason(err)
}
