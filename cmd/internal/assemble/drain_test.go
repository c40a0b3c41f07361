// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"context"
	"log/slog"
	"testing"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestDrained: an agent that is told to end has what runs there move first. A picture goes on
// meanwhile, with the same bits; a node on which nothing runs ends at once.
func TestDrained(t *testing.T) { simulate(t, testDrained) }

func testDrained(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	drain := map[string]chan struct{}{}
	nodes := map[string]*process{}
	for _, name := range []string{"a", "b"} {
		cfg, stop := testConfig(t.TempDir()), make(chan struct{})
		cfg.StopWithin = time.Minute
		dir, join := openDir(t, cfg.DataDir), token(t, conn)
		drain[name] = stop
		nodes[name] = start(t, "agent "+name, func(ctx context.Context, ready func(string)) error {
			if err := JoinCluster(ctx, dir, join, name); err != nil {
				return err
			}
			return Agent{Config: cfg, Dir: dir, Version: "test", Log: slog.New(slog.DiscardHandler), Measure: rates, Ready: ready, Drain: stop}.Run(ctx)
		})
	}
	deploy(t, conn)
	from := await(t, conn, "a deployment", ready).Plan.Stages[0].NodeName

	ep := pb.NewEndpointClient(conn)
	run, err := ep.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "demo", Dims: demoDims, Name: "fox"})
	if err != nil {
		t.Fatal(err)
	}
	cond, inputs := request(t, "large red circle on blue")
	put, err := ep.PutConditioning(t.Context(), &pb.PutConditioningRequest{Run: run.Run, Tensors: cond})
	if err != nil {
		t.Fatal(err)
	}
	var first []byte
	step := uint32(0)
	forward := func() {
		t.Helper()
		res, err := ep.Forward(t.Context(), &pb.ForwardRequest{Run: run.Run, Step: step, Conditioning: put.Digest, Tensors: inputs})
		if err != nil {
			t.Fatalf("step %d: %v", step, err)
		}
		if step++; first == nil {
			first = res.Out.GetData()
		}
		if !bytes.Equal(res.Out.GetData(), first) {
			t.Fatalf("step %d has other bits", step)
		}
	}
	forward()
	close(drain[from])
	ended := func(name string, meanwhile func()) {
		t.Helper()
		for end := time.Now().Add(time.Minute); time.Now().Before(end); meanwhile() {
			select {
			case err := <-nodes[name].done:
				if err != nil {
					t.Errorf("agent %s: %v", name, err)
				}
				nodes[name].done <- nil
				return
			default:
			}
		}
		t.Fatalf("agent %s did not end in a minute", name)
	}
	ended(from, func() { forward(); time.Sleep(250 * time.Millisecond) })
	forward()
	other := await(t, conn, "the other node to serve", ready).Plan.Stages[0].NodeName
	if other == from {
		t.Errorf("the deployment is on node %s, which has ended", from)
	}
	if _, err := ep.EndRun(t.Context(), &pb.EndRunRequest{Run: run.Run}); err != nil {
		t.Error(err)
	}
	close(drain[other]) // nothing else has room, and no picture is made
	ended(other, func() { time.Sleep(50 * time.Millisecond) })
}
