// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// longOperation is about twice the stall timeout of the demo model.
const longOperation = time.Minute

// slowEngine makes the next wait of any session take longOperation, each time that isSlow is set.
type slowEngine struct {
	engine.Engine
	isSlow, showsProgress *atomic.Bool
}

type slowSession struct {
	localSession
	engine   slowEngine
	progress atomic.Uint64
}

func (e slowEngine) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	s, err := e.Engine.Open(ctx, id)
	if err != nil {
		return nil, err
	}
	return &slowSession{localSession: s.(localSession), engine: e}, nil
}

func (s *slowSession) Wait(ctx context.Context, e engine.Event) error {
	if s.engine.isSlow.Swap(false) {
		backoff.Sleep(ctx, longOperation)
	}
	return s.localSession.Wait(ctx, e)
}

func (s *slowSession) Progress() uint64 {
	if s.engine.showsProgress.Load() {
		s.progress.Add(1)
	}
	return s.progress.Load()
}

func TestLongOperation(t *testing.T) { simulate(t, testLongOperation) }

func testLongOperation(t *testing.T) {
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	var isSlow, showsProgress atomic.Bool
	startAgentWith(t, "a", token(t, conn), testConfig(t.TempDir()), func(a *Agent) {
		a.wrapEngine = func(e engine.Engine) engine.Engine { return slowEngine{e, &isSlow, &showsProgress} }
	})
	deploy(t, conn)
	await(t, conn, "a plan", ready)
	ep := pb.NewEndpointClient(conn)
	run, err := ep.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "demo", Dims: demoDims, Name: "r"})
	if err != nil {
		t.Fatal(err)
	}
	conditioning, tensors := request(t, "large red circle on blue")
	put, err := ep.PutConditioning(t.Context(), &pb.PutConditioningRequest{Run: run.Run, Tensors: conditioning})
	if err != nil {
		t.Fatal(err)
	}
	forward := func(step uint32, node string, attempts uint32) {
		t.Helper()
		isSlow.Store(step > 0)
		res, err := ep.Forward(t.Context(), &pb.ForwardRequest{Run: run.Run, Step: step, Conditioning: put.Digest, Tensors: tensors})
		if err != nil || res.Stages[0].Node != node || res.Attempts != attempts {
			t.Fatalf("step %d: %d attempts, stages %v, error %v; want %d attempts and node %s", step, res.GetAttempts(), res.GetStages(), err, attempts, node)
		}
	}
	const stalled = "node a has stalled: holds a forward and does not compute"
	forward(0, "a", 1)

	showsProgress.Store(true)
	if forward(1, "a", 1); countEvents(t, conn, stalled) != 0 {
		t.Error("a node that computes was reported")
	}

	showsProgress.Store(false) // like a hung GPU, or an older agent
	if forward(2, "a", 1); countEvents(t, conn, stalled) != 1 {
		t.Error("the stall was not reported")
	}

	await(t, conn, "the end of the quarantine", ready)
	startAgent(t, "b", token(t, conn), t.TempDir())
	if forward(3, "b", 2); countEvents(t, conn, "demo is placed on b: "+stalled) != 1 {
		t.Error("the new plan does not name the stall")
	}
}
