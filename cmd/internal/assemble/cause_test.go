// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/identity"
)

// errorRewrite changes the errors that agents send to endpoints. The zero value changes nothing.
type errorRewrite struct {
	text          string // if not empty, it replaces every error's text
	refusesAttach bool   // a stage cannot attach to the next one

	onCommand func(*pb.StageCommand) // may be nil
}

func (w *errorRewrite) apply(text *string, cause **pb.ErrorCause) {
	if *text != "" && w.text != "" {
		*text = w.text
	}
}

// rewritingService is an agent's service behind an errorRewrite.
type rewritingService struct {
	*serve.Server
	rewrite *errorRewrite
}

func (s rewritingService) Attach(ctx context.Context, req *pb.AttachRequest) (*pb.AttachResponse, error) {
	if s.rewrite.refusesAttach {
		return nil, status.Error(codes.Unavailable, "connection refused")
	}
	return s.Server.Attach(ctx, req)
}

func (s rewritingService) Drive(stream pb.StageService_DriveServer) error {
	err := s.Server.Drive(rewritingStream{stream, s.rewrite})
	text, cause := status.Convert(err).Message(), transport.CauseOf(err)
	if s.rewrite.apply(&text, &cause); cause == nil {
		return status.Error(status.Code(err), text)
	}
	return transport.Errorf(status.Code(err), cause, "%s", text)
}

type rewritingStream struct {
	pb.StageService_DriveServer
	rewrite *errorRewrite
}

func (s rewritingStream) Recv() (*pb.StageCommand, error) {
	c, err := s.StageService_DriveServer.Recv()
	if err == nil && s.rewrite.onCommand != nil {
		s.rewrite.onCommand(c)
	}
	return c, err
}

func (s rewritingStream) Send(e *pb.StageEvent) error {
	if ready := e.GetRunReady(); ready != nil {
		s.rewrite.apply(&ready.Error, &ready.Cause)
	}
	if ready := e.GetConditioningReady(); ready != nil {
		s.rewrite.apply(&ready.Error, &ready.Cause)
	}
	return s.StageService_DriveServer.Send(e)
}

// withRewordedErrors runs a test with errors that have only their cause.
func withRewordedErrors(t *testing.T, test func(*testing.T, errorRewrite)) {
	simulate(t, func(t *testing.T) { test(t, errorRewrite{text: "other words"}) })
}

// endpointWith runs another endpoint of the rig's plan.
func (r *rig) endpointWith(cfg endpoint.Config) *endpoint.Server {
	r.t.Helper()
	n := r.member(identity.RoleCoordinator, "second")
	cfg.Plans, cfg.Transport, cfg.Address, cfg.Hello = r, n.Host(), n.Address, hello(n)
	s, err := endpoint.New(cfg)
	if err != nil {
		r.t.Fatal(err)
	}
	r.group.Go(func() error { return s.Run(r.ctx) })
	return s
}

func (r *rig) namedForward(s *endpoint.Server, run string) *endpoint.Forward {
	cond, step := request(r.t, "large red circle on blue")
	return &endpoint.Forward{Client: "c", Deployment: "demo", Run: run, Conditioning: s.Keep(cond), Dims: r.plan.Workload.Dims, Tensors: step}
}

// firstBlame sends a forward that cannot succeed, and returns the endpoint's first report of a node.
func (r *rig) firstBlame() endpoint.Blame {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(r.ctx, time.Minute)
	defer cancel()
	var first atomic.Pointer[endpoint.Blame]
	s := r.endpointWith(endpoint.Config{Blame: func(b endpoint.Blame) {
		if b.Incarnation != "" { // more than a suspicion
			first.CompareAndSwap(nil, &b)
			cancel()
		}
	}})
	if _, err := s.Ask(ctx, r.namedForward(s, "r")); first.Load() == nil {
		r.t.Fatalf("no node was reported, and the forward ended with %v", err)
	}
	return *first.Load()
}

func TestCauseRestarted(t *testing.T) {
	withRewordedErrors(t, func(t *testing.T, rewrite errorRewrite) {
		r := newRig(t, "bf16", []int{6}, nil)
		r.rewrite, r.plan.Stages[0].Incarnation = rewrite, strings.Repeat("0", 32)
		if b := r.firstBlame(); b.Node != r.plan.Stages[0].Node || b.Peer != "" {
			t.Errorf("reported %+v, want the restarted node", b)
		}
	})
}

func TestCauseNextStageUnreachable(t *testing.T) {
	withRewordedErrors(t, func(t *testing.T, rewrite errorRewrite) {
		r := newRig(t, "bf16", []int{3, 3}, nil)
		r.rewrite = rewrite
		r.rewrite.refusesAttach = true
		if b := r.firstBlame(); b.Node != r.plan.Stages[0].Node || b.Peer != r.plan.Stages[1].Node {
			t.Errorf("reported %+v, want the link between the stages", b)
		}
	})
}

func TestCauseDrivenByOther(t *testing.T) {
	withRewordedErrors(t, func(t *testing.T, rewrite errorRewrite) {
		r := newRig(t, "bf16", []int{6}, nil)
		r.rewrite = rewrite
		r.begin(t)
		s := r.endpointWith(endpoint.Config{Driven: func(_ context.Context, driver string, _ *endpoint.Forward, _ []*pb.Tensor) (*endpoint.Answer, error) {
			return &endpoint.Answer{Out: []byte(driver), Plan: r.plan}, nil
		}})
		if a, err := s.Ask(t.Context(), r.namedForward(s, "r")); err != nil || string(a.Out) != r.node.ID() {
			t.Errorf("the forward was not relayed to the driver: %v", err)
		}
	})
}

// fullEngine is an engine whose allocations fail while isFull is set.
type fullEngine struct {
	engine.Engine
	isFull *atomic.Bool
}

type fullSession struct {
	engine.Session
	isFull *atomic.Bool
}

func (e fullEngine) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	s, err := e.Engine.Open(ctx, id)
	return fullSession{s, e.isFull}, err
}

func (s fullSession) Buffer(n tensor.Bytes) (engine.Buffer, error) {
	if s.isFull.Load() {
		return nil, fmt.Errorf("%w: %v asked", engine.ErrNoMemory, n)
	}
	return s.Session.Buffer(n)
}

func TestCauseOutOfMemory(t *testing.T) {
	withRewordedErrors(t, func(t *testing.T, rewrite errorRewrite) {
		var isFull atomic.Bool
		r := newRig(t, "bf16", []int{6}, func(_ int, e engine.Engine) engine.Engine { return fullEngine{e, &isFull} })
		r.rewrite = rewrite
		idle := "" // the first run; only its eviction frees memory
		r.rewrite.onCommand = func(c *pb.StageCommand) {
			if idle = cmp.Or(idle, c.GetBeginRun().GetRun()); idle != "" && c.GetEndRun() == idle {
				isFull.Store(false)
			}
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		for _, run := range []string{"idle", "next"} {
			isFull.Store(run == "next")
			if a, err := r.server.Ask(ctx, r.namedForward(r.server, run)); err != nil || a.Attempts != 1 || isFull.Load() {
				t.Fatalf("run %s must succeed at once, if necessary by an eviction: %v, still full: %v", run, err, isFull.Load())
			}
		}
	})
}
