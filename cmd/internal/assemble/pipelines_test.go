// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestPipelines: the two forwards of a step run on a machine each, with the bits of one. When
// a machine is lost the other one goes on with both.
func TestPipelines(t *testing.T) { simulate(t, testPipelines) }

func testPipelines(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	nodes := map[string]*process{}
	for _, name := range []string{"a", "b"} {
		nodes[name] = startAgent(t, name, token(t, conn), t.TempDir())
	}
	_, err := pb.NewControlClient(conn).Deploy(t.Context(), &pb.DeployRequest{Spec: &pb.DeploymentSpec{
		Name: "demo", Model: "demo.safetensors", Objective: "pair", Workload: &pb.Workload{Dims: demoDims},
	}})
	if err != nil {
		t.Fatal(err)
	}
	plan := await(t, conn, "two pipelines", func(s *pb.DeploymentStatus) bool { return s.Ready && len(s.Loading) == 0 }).Plan
	if len(plan.Stages) != 2 || plan.Stages[0].Pipeline != 0 || plan.Stages[1].Pipeline != 1 || plan.Numerics != "equals one device ("+plainClass(t)+")" {
		t.Fatalf("the plan is %v", plan)
	}

	ep := pb.NewEndpointClient(conn)
	run, err := ep.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "demo", Dims: demoDims, Name: "fox"})
	if err != nil {
		t.Fatal(err)
	}
	var digests [2]string
	var inputs []*pb.Tensor
	for i, prompt := range []string{"large red circle on blue", "small blue circle on orange"} {
		var cond []*pb.Tensor
		cond, inputs = request(t, prompt)
		put, err := ep.PutConditioning(t.Context(), &pb.PutConditioningRequest{Run: run.Run, Tensors: cond})
		if err != nil {
			t.Fatal(err)
		}
		digests[i] = put.Digest
	}
	var first [2][]byte
	step := func(n uint32) (at [2]uint32) {
		t.Helper()
		var both errgroup.Group
		for i := range digests {
			both.Go(func() error {
				res, err := ep.Forward(t.Context(), &pb.ForwardRequest{Run: run.Run, Step: n, Branch: uint32(i), Conditioning: digests[i], Tensors: inputs})
				if err != nil {
					return err
				}
				if at[i] = res.Pipeline; first[i] == nil {
					first[i] = res.Out.GetData()
				}
				if !bytes.Equal(res.Out.GetData(), first[i]) {
					t.Errorf("step %d has other bits in branch %d", n, i)
				}
				return nil
			})
		}
		if err := both.Wait(); err != nil {
			t.Fatalf("step %d: %v", n, err)
		}
		return at
	}
	n := uint32(0)
	for end := time.Now().Add(time.Minute); ; n++ { // the first ones may come before all stages are attached
		if at := step(n); at[0] != at[1] {
			break
		}
		if time.Now().After(end) {
			t.Fatal("both forwards of a step were on one pipeline for a minute")
		}
	}
	if bytes.Equal(first[0], first[1]) {
		t.Error("two prompts gave the same output")
	}
	nodes["b"].stop()
	for range 4 {
		n++
		step(n)
	}
	left := await(t, conn, "a plan without b", func(s *pb.DeploymentStatus) bool { return s.Ready && len(s.Plan.Stages) == 1 })
	if name := left.Plan.Stages[0].NodeName; name != "a" {
		t.Errorf("it is on node %s", name)
	}
	step(n + 1)
}
