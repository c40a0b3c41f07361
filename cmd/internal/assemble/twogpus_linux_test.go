// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"testing"

	"github.com/distorch/distorch/cmd/internal/config"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Two cards of one machine share the tokens of a step, or compute a forward each: the picture
// stays that of one.
func TestTwoCards(t *testing.T) { simulate(t, testTwoCards) }

func testTwoCards(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	cfg := testConfig(t.TempDir())
	cfg.Agent.Devices = []config.Device{{Name: "sim:0", Memory: 60e6}, {Name: "sim:1", Memory: 60e6}}
	startAgentWith(t, "pc", token(t, conn), cfg)
	deploySplit(t, conn, "layers")
	await(t, conn, "the demo on one card", ready)
	want, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	deploySplit(t, conn, "tokens")
	status := await(t, conn, "the demo on two cards", func(s *pb.DeploymentStatus) bool {
		return s.Ready && len(s.Plan.Stages) == 1 && len(s.Plan.Stages[0].Members) == 2
	})
	m := status.Plan.Stages[0].Members
	if m[0].Node != m[1].Node || m[0].Device == m[1].Device {
		t.Errorf("members %v", m)
	}
	got, stats, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != string(want) {
		t.Error("two cards give other bits than one")
	}
	if m := stats[0].GetMembers(); len(m) != 2 || m[0].GetShare() == 0 || m[0].GetShare()+m[1].GetShare() != 1 {
		t.Errorf("members say %v", m)
	}

	if _, err := pb.NewControlClient(conn).Deploy(t.Context(), &pb.DeployRequest{Spec: &pb.DeploymentSpec{
		Name: "demo", Model: "demo.safetensors", Objective: "pair", Split: "layers", Workload: &pb.Workload{Dims: demoDims, InFlight: 2},
	}}); err != nil {
		t.Fatal(err)
	}
	status = await(t, conn, "a pipeline on each card", func(s *pb.DeploymentStatus) bool {
		return s.Ready && len(s.Loading) == 0 && len(s.Plan.Stages) == 2
	})
	if a, b := status.Plan.Stages[0], status.Plan.Stages[1]; a.Pipeline == b.Pipeline || a.Device == b.Device {
		t.Errorf("stages %v and %v", a, b)
	}
	if got, _, err := runForward(t, conn); err != nil || string(got) != string(want) {
		t.Errorf("by two pipelines: other bits, or %v", err)
	}
}
