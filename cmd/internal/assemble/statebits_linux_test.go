// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"os/exec"
	"testing"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/sampling"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// With state bits and a LoRA, the image is the same on one agent, on two stages, on two members, and
// after the loss of a member or the leader.
func TestStateBitsGiveOneDigest(t *testing.T) {
	conn, loras := operator(t, startCoordinator(t, testConfig(t.TempDir()))), demoLoRA(t)
	agents := map[string]*child{}
	for _, name := range []string{"a", "b", "c", "d"} {
		agents[name] = spawn(t, childSpec{Agent: name, Token: token(t, conn), DataDir: t.TempDir(), Models: []string{loras}}, (*exec.Cmd).Start)
	}
	for _, a := range agents {
		a.await("ready")
	}
	const width, height = 512, 256 // two tiles of image tokens
	place := func(spec *pb.DeploymentSpec, stages, members int) *pb.Plan {
		t.Helper()
		spec.Name, spec.Model, spec.Loras = "demo", "demo.safetensors", []*pb.LoRA{{Name: "style", Strength: 1}}
		spec.Workload = &pb.Workload{Dims: map[string]int64{"width": width, "height": height, "text_tokens": 5, "batch": 1}}
		if _, err := pb.NewControlClient(conn).Deploy(t.Context(), &pb.DeployRequest{Spec: spec}); err != nil {
			t.Fatal(err)
		}
		p := await(t, conn, "the plan", ready).Plan
		if len(p.Stages) != stages || len(p.Stages[0].Members) != members {
			t.Fatalf("want %d stages with %d members: %v", stages, members, p)
		}
		return p
	}
	record, err := catalog.Describe(demoFile)
	if err != nil {
		t.Fatal(err)
	}
	r := sampler.Request{Deployment: "demo", Width: width, Height: height, Steps: 1, CFG: 1, Guidance: 3.5, Scheduler: sampling.Simple, SameNumerics: true}
	if r.Model, err = sampler.NewModel(record); err != nil {
		t.Fatal(err)
	}
	if r.Text, _, err = sampler.Prompt("large red circle on blue"); err != nil {
		t.Fatal(err)
	}
	sample := func(what string) *sampler.Result {
		t.Helper()
		result, err := sampler.Sample(t.Context(), pb.NewEndpointClient(conn), r)
		if err != nil {
			t.Fatalf("%s: %v", what, err)
		}
		return result
	}

	// Each group gets agents that have not computed yet. Measured times could make the planner drop a member.
	first := place(&pb.DeploymentSpec{StateBits: 3, Split: "tokens", Excludes: []string{"c", "d"}}, 1, 2).Stages[0].Members
	want := sample("two members")
	if m := want.Stages[0].GetMembers(); len(m) != 2 || m[1].GetShare() == 0 {
		t.Errorf("the second member computed nothing: %v", m)
	}
	check := func(what string) {
		t.Helper()
		got := sample(what)
		if class := sampler.SingleClass(got.Plan); got.Digest != want.Digest || class != "native/1/bf16+lora+state3" {
			t.Errorf("%s: digest %s in class %q, want %s", what, got.Digest, class, want.Digest)
		}
	}
	agents[first[1].NodeName].kill()
	check("after a killed member")

	second := place(&pb.DeploymentSpec{StateBits: 3, Split: "tokens", Excludes: []string{"a", "b"}}, 1, 2).Stages[0].Members
	check("two other members")
	agents[second[0].NodeName].kill()
	check("after a killed leader")

	halves := []*pb.Pin{{Node: first[0].NodeName, Blocks: 3}, {Node: second[1].NodeName, FirstBlock: 3, Blocks: 3}}
	place(&pb.DeploymentSpec{StateBits: 3, Pins: halves}, 2, 0)
	check("two stages")

	whole := []*pb.Pin{{Node: first[0].NodeName, Blocks: 6}}
	place(&pb.DeploymentSpec{StateBits: 3, Pins: whole}, 1, 0)
	check("one agent")
	place(&pb.DeploymentSpec{Pins: whole}, 1, 0)
	if sample("uncoded").Digest == want.Digest {
		t.Error("state bits do not change the digest")
	}
}
