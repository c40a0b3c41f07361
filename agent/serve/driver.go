// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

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
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/stagecore"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// Limits of one drive session.
const (
	heartbeat       = 250 * time.Millisecond
	maxRuns         = 64
	maxConditioning = 16              // per run
	nextTimeout     = 2 * time.Second // to attach to the next stage
)

// driver is a drive session: the stream through which one coordinator runs forwards on one stage. A
// forward is one pass of an input through the model. The endpoint is the part of the coordinator
// that sends the inputs and receives the final outputs.
type driver struct {
	hosted *Hosted
	stream pb.StageService_DriveServer
	ctx    context.Context // the stream's context, cancelled with a cause
	end    context.CancelCauseFunc
	done   chan struct{} // closed when another session may begin
	wg     sync.WaitGroup
	began  time.Time

	endpoint    string // the coordinator's node id
	incarnation [16]byte

	// The destination of the outputs.
	addr string
	node transport.NodeID
	keys []transport.RemoteKey

	sendMu sync.Mutex
	runs   map[[16]byte]*run // guarded by Hosted.mu
}

// run is a sampling run that the coordinator has announced in a session.
type run struct {
	id           string
	raw          [16]byte
	number       uint64 // identifies the run to the core; older runs have lower numbers
	driver       *driver
	run          Run
	digestAt     int64
	conditioning map[[32]byte]engine.Buffer // guarded by Hosted.mu
}

// errReplaced ends a session when its own coordinator begins another.
var errReplaced = errors.New("the coordinator began another session with this stage")

// drive serves a session until its stream or the stage ends.
func (h *Hosted) drive(stream pb.StageService_DriveServer, req *pb.AttachRequest, endpoint string) error {
	inc, err := transport.ParseID(req.GetHello().GetIncarnation())
	if err != nil {
		return status.Errorf(codes.InvalidArgument, "incarnation of the coordinator: %s", err)
	}
	ctx, end := context.WithCancelCause(stream.Context())
	defer end(nil)
	d := &driver{
		hosted: h, stream: stream, ctx: ctx, end: end, done: make(chan struct{}), began: time.Now(),
		endpoint: endpoint, incarnation: inc, runs: map[[16]byte]*run{},
	}
	if err := h.enter(d); err != nil {
		return err
	}
	defer d.close()
	if err := d.findNext(req); err != nil {
		return err
	}
	if h.previous == "" {
		if err := h.register(endpoint); err != nil {
			return status.Error(codes.Internal, err.Error())
		}
	}
	d.send(&pb.StageEvent{Event: &pb.StageEvent_Attached{Attached: h.attached(h.server.cfg.Hello)}})
	d.wg.Go(d.beat)
	d.wg.Go(d.read)
	<-ctx.Done()
	if cause := context.Cause(ctx); !errors.Is(cause, io.EOF) && !errors.Is(cause, context.Canceled) {
		return status.Error(codes.Aborted, cause.Error())
	}
	return nil
}

// enter makes d the stage's session. Only one coordinator drives a stage at a time. A new session
// of the same coordinator replaces its earlier session, which must have failed.
func (h *Hosted) enter(d *driver) error {
	return Enter(d.ctx, func() (*Former, error) {
		h.mu.Lock()
		defer h.mu.Unlock()
		old := h.driver
		switch {
		case h.closed:
			return nil, status.Error(codes.Aborted, errClosing.Error())
		case old == nil:
			h.driver = d
			return nil, nil // d is now the stage's session
		case old.endpoint != d.endpoint && old.ctx.Err() == nil:
			return nil, transport.Errorf(codes.ResourceExhausted, &pb.ErrorCause{Code: pb.ErrorCause_DRIVEN_BY_OTHER, Node: old.endpoint},
				"deployment %s is driven by another coordinator, node %s; send the request to that one or wait until its runs end",
				h.plan.Deployment, old.endpoint)
		}
		return &Former{func() { old.end(errReplaced) }, old.done}, nil
	})
}

// close cancels the session's forwards in flight and frees its runs. It does not wait for a segment
// that is being computed, so the next session can begin at once.
func (d *driver) close() {
	h := d.hosted
	d.end(io.EOF)
	d.wg.Wait() // after this, no goroutine adds a run
	h.mu.Lock()
	h.wg.Add(1) // Release no longer sees d, and must not close the stage while unlock frees its runs
	h.driver = nil
	clear(d.runs)
	h.step(stagecore.Leave{})
	h.unlock()
	h.wg.Done()
	close(d.done)
}

// free releases a run's memory. No forward of the run may still be computing or sending.
func (h *Hosted) free(r *run) {
	r.run.Close()
	for _, b := range r.conditioning {
		b.Free()
	}
	h.server.usage.leave()
	h.turns.EndRun()
}

// end removes a run from its session. The core frees the run when its forwards have finished.
func (h *Hosted) end(d *driver, id [16]byte) {
	h.mu.Lock()
	defer h.unlock()
	if r := d.runs[id]; r != nil {
		delete(d.runs, id)
		h.step(stagecore.End{Run: r.number})
	}
}

// findNext sets the destination of the outputs: the next stage, or the endpoint if this is the last stage.
func (d *driver) findNext(req *pb.AttachRequest) error {
	h := d.hosted
	keys, next := req.Outputs, int(h.key.stage)+1
	if st := adjacentStage(h.plan, int(h.key.stage), 1); st != nil {
		d.addr, d.node = st.Address, transport.NodeID(st.Node)
		conn, err := h.server.cfg.Transport.Dial(st.Address, d.node)
		if err != nil {
			return status.Error(codes.Unavailable, err.Error())
		}
		ctx, cancel := context.WithTimeout(d.ctx, nextTimeout)
		defer cancel()
		res, err := pb.NewStageServiceClient(conn).Attach(ctx, &pb.AttachRequest{
			Hello: h.server.cfg.Hello, Deployment: req.Deployment, DeploymentId: req.DeploymentId,
			Epoch: req.Epoch, Stage: uint32(next), ExpectIncarnation: st.Incarnation,
		})
		if err != nil {
			cause := &pb.ErrorCause{Code: pb.ErrorCause_NEXT_STAGE_UNREACHABLE, Node: st.Node, Detail: transport.Reason(err)}
			return transport.Errorf(codes.Unavailable, cause, "cannot attach to the next stage on %s at %s: %s", st.NodeName, st.Address, status.Convert(err).Message())
		}
		keys = res.Slots
	} else {
		d.addr = req.OutputAddress
		d.node = transport.NodeID(d.endpoint)
	}
	if len(keys) != len(h.slots) {
		return status.Errorf(codes.InvalidArgument, "%d output regions for %d slots", len(keys), len(h.slots))
	}
	for _, k := range keys {
		key, err := transport.KeyFromProto(k)
		if err != nil {
			return status.Error(codes.InvalidArgument, err.Error())
		}
		d.keys = append(d.keys, key)
	}
	return nil
}

// send queues an event. It reports no error, because the reader detects a broken stream. If the
// coordinator is frozen, it blocks until the session ends.
func (d *driver) send(e *pb.StageEvent) {
	sent := make(chan struct{})
	go func() {
		defer close(sent)
		d.sendMu.Lock()
		defer d.sendMu.Unlock()
		if d.ctx.Err() != nil {
			return
		}
		if err := d.stream.Send(e); err != nil {
			d.end(fmt.Errorf("send to the endpoint: %w", err))
		}
	}()
	select {
	case <-sent:
	case <-d.ctx.Done():
	}
}

func (d *driver) beat() {
	tick := time.NewTicker(heartbeat)
	defer tick.Stop()
	before := d.hosted.sampleProgress()
	for {
		select {
		case <-tick.C:
			now := d.hosted.sampleProgress()
			d.send(&pb.StageEvent{Event: &pb.StageEvent_Heartbeat{Heartbeat: durationpb.New(time.Since(d.began))}, Progress: now.since(before)})
			before = now
		case <-d.ctx.Done():
			return
		}
	}
}

// read receives and executes commands. The goroutine that blocks in Recv does not leak, because
// gRPC ends Recv when the handler returns, and the handler returns when ctx ends.
func (d *driver) read() {
	commands := make(chan *pb.StageCommand)
	go func() {
		defer close(commands)
		for {
			c, err := d.stream.Recv()
			if err != nil {
				d.end(io.EOF)
				return
			}
			select {
			case commands <- c:
			case <-d.ctx.Done():
				return
			}
		}
	}()
	for {
		select {
		case c, ok := <-commands:
			if !ok {
				return
			}
			d.command(c)
		case <-d.ctx.Done():
			return
		}
	}
}

func (d *driver) command(c *pb.StageCommand) {
	d.hosted.busy.Add(1)
	defer d.hosted.busy.Add(-1)
	switch c := c.Command.(type) {
	case *pb.StageCommand_BeginRun:
		ready := &pb.RunReady{Run: c.BeginRun.Run}
		if err := d.beginRun(c.BeginRun); err != nil {
			ready.Error, ready.Refused, ready.Cause = err.Error(), errors.Is(err, engine.ErrRefused), commandCause(err)
			defer d.hosted.failed(err)
		}
		d.send(&pb.StageEvent{Event: &pb.StageEvent_RunReady{RunReady: ready}})
	case *pb.StageCommand_Conditioning:
		ready := &pb.ConditioningReady{Run: c.Conditioning.Run}
		digest, err := d.putConditioning(c.Conditioning)
		if ready.Digest = digest; err != nil {
			ready.Error, ready.Cause = err.Error(), commandCause(err)
			defer d.hosted.failed(err)
		}
		d.send(&pb.StageEvent{Event: &pb.StageEvent_ConditioningReady{ConditioningReady: ready}})
	case *pb.StageCommand_Cancel:
		d.cancel(c.Cancel)
	case *pb.StageCommand_EndRun:
		d.endRun(c.EndRun)
	default:
		d.end(errors.New("the endpoint sent a command that this agent does not know; update the agent"))
	}
}

// commandCause returns the cause of a failed command or forward. It is never nil, so that the endpoint
// does not read the error's text.
func commandCause(err error) *pb.ErrorCause {
	if errors.Is(err, engine.ErrNoMemory) {
		return &pb.ErrorCause{Code: pb.ErrorCause_OUT_OF_MEMORY}
	}
	if errors.Is(err, causal.ErrMissingState) {
		return &pb.ErrorCause{Code: pb.ErrorCause_MISSING_STATE}
	}
	if errors.Is(err, engine.ErrLost) {
		return &pb.ErrorCause{Code: pb.ErrorCause_DEVICE_LOST}
	}
	return &pb.ErrorCause{}
}

func (d *driver) beginRun(req *pb.BeginStageRun) error {
	id, err := transport.ParseID(req.Run)
	if err != nil {
		return fmt.Errorf("run id: %w", err)
	}
	if len(d.runs) >= maxRuns {
		return fmt.Errorf("%d runs are open on this stage, the limit", maxRuns)
	}
	sr, err := d.hosted.newRun(d.ctx, req)
	if err != nil {
		return err
	}
	_, at := graph.StepLayout(sr.Program())
	d.hosted.mu.Lock()
	defer d.hosted.mu.Unlock()
	if d.runs[id] != nil {
		sr.Close()
		return fmt.Errorf("run %.40q was begun before", req.Run)
	}
	d.hosted.server.usage.enter()
	d.hosted.turns.BeginRun(d.ctx)
	d.hosted.begun++
	r := &run{id: req.Run, raw: id, number: d.hosted.begun, driver: d, run: sr, digestAt: at, conditioning: map[[32]byte]engine.Buffer{}}
	d.runs[id], d.hosted.runs[r.number] = r, r
	d.hosted.step(stagecore.Begin{Run: r.number})
	return nil
}

// putConditioning stores conditioning tensors for a run, in the layout that the model's head reads.
func (d *driver) putConditioning(req *pb.PutConditioningRequest) (string, error) {
	digest, err := hex.DecodeString(req.Digest)
	if err != nil || len(digest) != graph.DigestBytes {
		return req.Digest, fmt.Errorf("digest %.80q is not %d bytes in hex", req.Digest, graph.DigestBytes)
	}
	id, err := transport.ParseID(req.Run)
	if err != nil {
		return req.Digest, err
	}
	h := d.hosted
	h.mu.Lock()
	r := d.runs[id]
	full := r != nil && len(r.conditioning) >= maxConditioning
	h.mu.Unlock()
	switch {
	case r == nil:
		return req.Digest, fmt.Errorf("run %.40q is not open on this stage", req.Run)
	case full:
		return req.Digest, fmt.Errorf("run %.40q holds %d conditionings, the limit", req.Run, maxConditioning)
	}
	b, err := h.conditioningBuffer(graph.ConditioningLayout(r.run.Program()), req.Tensors)
	if err != nil {
		return req.Digest, err
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if r.conditioning[[32]byte(digest)] != nil {
		b.Free()
		return req.Digest, nil
	}
	r.conditioning[[32]byte(digest)] = b
	return req.Digest, nil
}

func (h *Hosted) conditioningBuffer(l graph.Layout, tensors []*pb.Tensor) (engine.Buffer, error) {
	b, err := h.stage.HostBuffer(l.Bytes)
	if err != nil {
		return nil, fmt.Errorf("memory for the conditioning: %w", err)
	}
	for _, v := range l.Values {
		found := v.Bytes == 0
		for _, t := range tensors {
			if t.Name == v.Name && t.Dtype == tensor.F32.String() && tensor.Bytes(len(t.Data)) == v.Bytes {
				copy(b.Host()[v.Place.Offset:], t.Data)
				found = true
			}
		}
		if !found {
			b.Free()
			return nil, fmt.Errorf("conditioning lacks %s, F32 %v", v.Name, v.Shape)
		}
	}
	return b, nil
}

func (d *driver) cancel(id *pb.ForwardID) {
	d.hosted.lockAndStep(stagecore.Cancel{Slot: int(id.GetSlot()), Sequence: id.GetSequence()})
}

func (d *driver) endRun(runID string) {
	h := d.hosted
	if id, err := transport.ParseID(runID); err == nil {
		h.end(d, id)
	}
	d.send(&pb.StageEvent{Event: &pb.StageEvent_Stats{Stats: h.stats(runID)}})
}

// sendOutput writes a forward's output to the next stage or the endpoint.
func (d *driver) sendOutput(j *job, out []byte, res stage.Result, spans *pb.StageSpans) {
	// The report is sent separately from the output, and the endpoint needs both. Only the output's
	// arrival shows that the stage's result was accepted.
	d.send(&pb.StageEvent{Event: &pb.StageEvent_Done{Done: &pb.StageDone{
		Forward: forwardID(j), Compute: durationpb.New(res.Compute), Waiting: durationpb.New(time.Duration(spans.Began - spans.Arrived)),
		Blocks: res.Blocks, Lost: lostMembers(res), Without: absentMembers(res), Spans: spans,
	}}})
	h := d.hosted
	imm := transport.Immediate{
		DeploymentID: h.depID, Epoch: h.key.epoch, Stage: h.key.stage + 1, Slot: uint32(j.Slot), Sequence: j.Sequence,
		Run: j.run.raw, Step: j.Step, Branch: j.Branch, Attempt: j.Attempt, SenderIncarnation: h.server.incarnation,
	}
	err := h.server.cfg.Transport.WriteImm(j.ctx, d.addr, d.node, d.keys[j.Slot], 0, [][]byte{out}, imm)
	if err != nil {
		if j.stale() || errors.Is(err, transport.ErrClosed) { // this agent is stopping, and the session with it
			return
		}
		if _, ok := errors.AsType[transport.ErrPeerUnreachable](err); ok {
			d.fault(j, pb.StageFault_PEER_UNREACHABLE, string(d.node), err)
		} else {
			d.fault(j, pb.StageFault_FRAME_REFUSED, string(d.node), err)
		}
	}
}

func (d *driver) fault(j *job, kind pb.StageFault_Kind, culprit string, err error) {
	if culprit == "" {
		culprit = d.hosted.server.cfg.Hello.Node
	}
	d.hosted.server.log.Warn("forward failed", "deployment", d.hosted.plan.Deployment, "stage", d.hosted.key.stage, "step", j.Step, "error", err)
	f := &pb.StageFault{Forward: forwardID(j), Kind: kind, Message: err.Error(), Culprit: culprit, Cause: commandCause(err)}
	if w, ok := errors.AsType[interface {
		error
		Witness() string
	}](err); ok {
		f.Witness = w.Witness()
	}
	d.send(&pb.StageEvent{Event: &pb.StageEvent_Fault{Fault: f}})
}

func forwardID(j *job) *pb.ForwardID {
	return &pb.ForwardID{
		Run: j.run.id, Step: j.Step, Branch: j.Branch, Attempt: j.Attempt,
		Sequence: j.Sequence, Slot: uint32(j.Slot),
	}
}
