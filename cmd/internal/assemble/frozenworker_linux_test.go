// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"context"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/freezetest"
)

// singleWorker records the process id of an engine's worker and refuses to replace it, so that its
// loss stays visible.
type singleWorker struct {
	engine.Engine
	pid     atomic.Int64
	isFinal atomic.Bool
}

func (e *singleWorker) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	if e.isFinal.Load() {
		return nil, engine.ErrLost
	}
	s, err := e.Engine.Open(ctx, id)
	if worker, ok := s.(engine.Supervised); ok && err == nil {
		e.pid.Store(int64(worker.WorkerPID()))
	}
	return s, err
}

func TestFrozenPyTorchWorker(t *testing.T) {
	python := torchtest.Python(t)
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	join := func(name string) (lastWorker func() (pid int)) {
		cfg, worker := testConfig(t.TempDir()), &singleWorker{}
		cfg.Agent.Engine, cfg.Agent.Torch.Python = "torch", python
		startAgentWith(t, name, token(t, conn), cfg, func(a *Agent) {
			a.wrapEngine = func(e engine.Engine) engine.Engine { worker.Engine = e; return worker }
		})
		return func() int {
			worker.isFinal.Store(true)
			if worker.pid.Load() == 0 {
				t.Fatalf("agent %s has no worker", name)
			}
			return int(worker.pid.Load())
		}
	}
	awaitLoss := func(node, cause string) {
		t.Helper()
		eventually(t, "the loss on "+node, func() bool {
			nodes, _ := pb.NewControlClient(conn).ListNodes(t.Context(), &pb.ListNodesRequest{})
			for _, n := range nodes.GetNodes() {
				if lost := n.Record.Lost; n.Record.Name == node && len(lost) == 1 && strings.Contains(lost[0].Reason, cause) {
					return countEvents(t, conn, "node "+node+" lost device cpu: "+lost[0].Reason) == 1
				}
			}
			return false
		})
	}
	workerA := join("a")
	deploy(t, conn)
	await(t, conn, "a plan", ready)
	workerB := join("b")
	forward := namedForwards(t, conn, "r")
	want, err := forward(0)
	if err != nil {
		t.Fatal(err)
	}

	began := time.Now()
	freezetest.Process(t, workerA())
	if got, err := forward(1); err != nil || !bytes.Equal(got, want) {
		t.Fatalf("after the freeze: another output, or %v", err)
	}
	t.Logf("the step with the frozen worker took %v", time.Since(began))
	awaitLoss("a", "its process is frozen")

	began = time.Now()
	if err := syscall.Kill(workerB(), syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	awaitLoss("b", "its process ended: signal: killed")
	t.Logf("the idle worker's death was reported after %v", time.Since(began))
}
