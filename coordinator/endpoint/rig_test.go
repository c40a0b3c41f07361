// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// waitLimit is how long a test waits for what must happen.
const waitLimit = 30 * time.Second

// runVirtual runs a subtest in virtual time.
func runVirtual(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) { synctest.Test(t, test) })
}

var tiny = flux.Model{Channels: 4, Hidden: 128, Heads: 4, MLP: 512, Context: 8, Vector: 6, Double: 3, Single: 5, Axes: []int64{8, 12, 12}, Guidance: true}

// stages are agents of a plan without a network: the last one answers with what the
// first one got.
type stages struct {
	t              testing.TB
	mu             sync.Mutex
	newer          chan struct{}
	now            Deployment
	err            error
	outputs        map[place]*output
	open           map[string]context.CancelCauseFunc // sessions by node
	dead           map[string]error                   // what nodes answer
	frozen         map[string]bool                    // nodes that say nothing
	begun          map[string]int                     // runs by node
	maxRuns        int                                // that a node has memory for; 0: any number
	put            int
	writes         int
	underSuspicion []Blame
	onDrive        func() error // what a node answers; nil: what dead has
	// onWrite, if not nil, may say what goes wrong with the n-th frame: a *pb.StageFault,
	// or that nothing comes of it.
	onWrite func(n int) error
	done    func(*pb.StageDone) // if not nil, changes what stages say of a forward
	// deliver, if not nil, sends the output instead of the last stage.
	deliver func(out *output, imm transport.Immediate, data []byte)
}

// place is where an output is written.
type place struct {
	deployment [16]byte
	epoch      uint64
	first      int // stage of its pipeline
	slot       int
}

var errNothing = errors.New("nothing comes of it")

// fault is what a stage says of a frame.
type fault struct{ *pb.StageFault }

func (f fault) Error() string { return f.Message }

func planOf(epoch uint64, class string, nodes ...string) *pb.Plan {
	id := strings.Repeat("ab", 16)
	p := &pb.Plan{
		Deployment: "d", DeploymentId: id, Epoch: epoch, Dtype: "f32", Numerics: "equals one device (native/1)",
		Workload: &pb.Workload{Dims: map[string]int64{"width": 64, "height": 64, "text_tokens": 5, "batch": 1}, InFlight: 2},
	}
	for i, n := range nodes {
		p.Stages = append(p.Stages, &pb.Stage{Node: "n-" + n, NodeName: n, Address: n, Incarnation: id, FirstBlock: uint32(4 * i), Blocks: 4, NumericsClass: class})
	}
	return p
}

// newStages is an endpoint whose deployment d runs on a and b.
func newStages(t testing.TB, change ...func(*Config)) (*Server, *stages) {
	t.Helper()
	w := &stages{t: t, newer: make(chan struct{}), outputs: map[place]*output{}, open: map[string]context.CancelCauseFunc{}, dead: map[string]error{}, frozen: map[string]bool{}, begun: map[string]int{}}
	w.now = Deployment{Plan: planOf(1, "native/1/f32", "a", "b"), Graph: tiny.Build(arch.Options{}), Ready: true}
	cfg := Config{Plans: w, Hello: &pb.Hello{Node: "me", Incarnation: strings.Repeat("cd", 16)}, Blame: func(b Blame) {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.underSuspicion = append(w.underSuspicion, b)
	}}
	for _, fn := range change {
		fn(&cfg)
	}
	s, err := newServer(cfg)
	if err != nil {
		t.Fatal(err)
	}
	s.wire = w
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	return s, w
}

func (w *stages) Changed() <-chan struct{} {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.newer
}

func (*stages) Hold(context.Context, string, string, bool) (func(), error) { return func() {}, nil }

func (*stages) EndRun(string, string) {}

func (w *stages) Deployment(_ context.Context, name string) (Deployment, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if name != "d" {
		return Deployment{}, status.Errorf(codes.NotFound, "no deployment %q here", name)
	}
	return w.now, w.err
}

// place makes another plan the deployment's.
func (w *stages) place(p *pb.Plan, notReady string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.now.Plan, w.now.Ready, w.now.Message = p, notReady == "", notReady
	close(w.newer)
	w.newer = make(chan struct{})
}

// kill ends a node's sessions and has it refuse others.
func (w *stages) kill(node string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.dead[node] = status.Error(codes.Unavailable, "dial: connection refused")
	if end := w.open[node]; end != nil {
		end(io.EOF)
	}
}

func (w *stages) address() string                 { return "me" }
func (w *stages) serve(ctx context.Context) error { <-ctx.Done(); return nil }

func (w *stages) register(o *output, _ int, _ *pb.Stage, _ uint64) error {
	o.key, o.free = &pb.RemoteKey{Key: make([]byte, 16)}, func() {}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.outputs[place{o.pipeline.depID, o.pipeline.Plan.Epoch, o.pipeline.first, o.slot}] = o
	return nil
}

func (w *stages) reaches(_ context.Context, st *pb.Stage) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.dead[st.NodeName]
}

func (w *stages) stats(_ context.Context, st *pb.Stage, _ string) ([]*pb.StageStats, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return []*pb.StageStats{{NodeName: st.NodeName}, {NodeName: st.NodeName, Stage: 1}}, w.dead[st.NodeName]
}

// agent is one session's other end.
type agent struct {
	*stages
	node   string
	ctx    context.Context
	events chan *pb.StageEvent
	runs   map[string]bool  // that are open
	beats  <-chan time.Time // independent of the events, as an agent's are

	isAttached bool
}

func (w *stages) drive(ctx context.Context, st *pb.Stage) (stream, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	err := w.dead[st.NodeName]
	if w.onDrive != nil {
		err = w.onDrive()
	}
	if err != nil {
		return nil, err
	}
	ctx, end := context.WithCancelCause(ctx)
	w.open[st.NodeName] = end
	return &agent{w, st.NodeName, ctx, make(chan *pb.StageEvent, 1024), map[string]bool{}, time.Tick(20 * time.Millisecond), false}, nil
}

func (a *agent) Recv() (*pb.StageEvent, error) {
	if len(a.events) > 0 && !a.isAttached { // The answer to Attach comes before any heartbeat.
		a.isAttached = true
		return <-a.events, nil
	}
	select {
	case e := <-a.events:
		return e, nil
	case <-a.beats:
		a.mu.Lock()
		frozen := a.frozen[a.node]
		a.mu.Unlock()
		if frozen {
			<-a.ctx.Done()
			return nil, context.Cause(a.ctx)
		}
		return &pb.StageEvent{Event: &pb.StageEvent_Heartbeat{Heartbeat: durationpb.New(0)}}, nil
	case <-a.ctx.Done():
		return nil, context.Cause(a.ctx)
	}
}

func (a *agent) Send(c *pb.StageCommand) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	say := func(e *pb.StageEvent) { a.events <- e }
	switch c := c.Command.(type) {
	case *pb.StageCommand_Attach:
		at := &pb.AttachResponse{Hello: &pb.Hello{Incarnation: c.Attach.ExpectIncarnation}}
		for range 2 {
			at.Slots = append(at.Slots, &pb.RemoteKey{Key: make([]byte, 16)})
		}
		say(&pb.StageEvent{Event: &pb.StageEvent_Attached{Attached: at}})
	case *pb.StageCommand_BeginRun:
		a.begun[a.node]++
		ready := &pb.RunReady{Run: c.BeginRun.Run}
		if a.runs[ready.Run] {
			ready.Error = "run was begun before"
		}
		if a.maxRuns > 0 && len(a.runs) >= a.maxRuns {
			ready.Error = "memory for constant cos: device memory: 1 kB asked, 9 MB of 9 MB in use"
			ready.Cause = &pb.ErrorCause{Code: pb.ErrorCause_OUT_OF_MEMORY}
		} else {
			a.runs[ready.Run] = true
		}
		say(&pb.StageEvent{Event: &pb.StageEvent_RunReady{RunReady: ready}})
	case *pb.StageCommand_EndRun:
		delete(a.runs, c.EndRun)
	case *pb.StageCommand_Conditioning:
		a.put++
		say(&pb.StageEvent{Event: &pb.StageEvent_ConditioningReady{ConditioningReady: &pb.ConditioningReady{Run: c.Conditioning.Run, Digest: c.Conditioning.Digest}}})
	}
	return nil
}

// write computes: every stage says that it is done, and the output is there.
func (w *stages) write(_ context.Context, st *pb.Stage, _ transport.RemoteKey, inputs [][]byte, imm transport.Immediate) error {
	w.mu.Lock()
	w.writes++
	n, hook, out := w.writes, w.onWrite, w.outputs[place{imm.DeploymentID, imm.Epoch, int(imm.Stage), int(imm.Slot)}]
	p := out.pipeline
	w.mu.Unlock()
	id := &pb.ForwardID{Slot: imm.Slot, Sequence: imm.Sequence}
	tell := func(e *pb.StageEvent) {
		for _, s := range p.sessions { // the owner made them before it wrote
			if s != nil {
				p.owner.post(func() { p.owner.handleEvent(s, e) })
			}
		}
	}
	if hook != nil {
		err := hook(n)
		var f fault
		switch {
		case errors.As(err, &f):
			f.Forward = id
			s := p.sessions[0]
			p.owner.post(func() { p.owner.handleEvent(s, &pb.StageEvent{Event: &pb.StageEvent_Fault{Fault: f.StageFault}}) })
			return nil
		case err != nil:
			return nil
		}
	}
	done := &pb.StageDone{Forward: id, Compute: durationpb.New(time.Millisecond)}
	if w.done != nil {
		w.done(done)
	}
	tell(&pb.StageEvent{Event: &pb.StageEvent_Done{Done: done}})
	if w.deliver != nil {
		w.deliver(out, imm, inputs[1])
	} else if out.Place(imm, 0, int(out.expected()), func(dst []byte) error { copy(dst, inputs[1]); return nil }) == nil {
		out.arrived(imm.Sequence)
	}
	return nil
}

// expected returns the size of the output that a slot waits for.
func (o *output) expected() uint64 {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.want
}

func floats(name string, shape ...int64) *pb.Tensor {
	n := int64(4)
	for _, d := range shape {
		n *= d
	}
	t := &pb.Tensor{Name: name, Dtype: "F32", Shape: shape, Data: make([]byte, n)}
	for i := range t.Data {
		t.Data[i] = byte(i % 61)
	}
	return t
}

// forward is one of the usual size.
func (w *stages) forward(s *Server, run string, step uint32) *Forward {
	digest := s.Keep([]*pb.Tensor{floats("context", 1, 5, 8), floats("y", 1, 6), floats("guidance", 1)})
	return &Forward{
		Client: "c", Deployment: "d", Run: run, Step: step, Conditioning: digest, Apart: true,
		Dims: map[string]int64{"width": 64, "height": 64, "text_tokens": 5, "batch": 1}, Tensors: []*pb.Tensor{floats("x", 1, 4, 8, 8), floats("timestep", 1)},
	}
}

// until waits for what must become true.
func (w *stages) until(what string, ok func() bool) {
	w.t.Helper()
	tick := time.NewTicker(2 * time.Millisecond)
	defer tick.Stop()
	over := time.NewTimer(waitLimit)
	defer over.Stop()
	for {
		w.mu.Lock()
		is := ok()
		w.mu.Unlock()
		if is {
			return
		}
		select {
		case <-tick.C:
		case <-over.C:
			w.t.Fatalf("waited %s for %s", waitLimit, what)
		}
	}
}
