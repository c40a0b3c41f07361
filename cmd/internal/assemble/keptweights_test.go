// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"path/filepath"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// deploySplit deploys the demo model with the given kind of split.
func deploySplit(t testing.TB, conn *grpc.ClientConn, split string) {
	t.Helper()
	_, err := pb.NewControlClient(conn).Deploy(t.Context(), &pb.DeployRequest{Spec: &pb.DeploymentSpec{
		Name: "demo", Model: "demo.safetensors", Workload: &pb.Workload{Dims: demoDims, InFlight: 2}, Split: split,
	}})
	if err != nil {
		t.Fatal(err)
	}
}

// startTwoAgentsWithLoRAs returns a coordinator, and the model file that its agents share.
func startTwoAgentsWithLoRAs(t *testing.T) (*process, string) {
	t.Helper()
	models, path, _ := ownCopy(t)
	loras := demoLoRA(t)
	writeLoRA(t, filepath.Join(loras, "other.safetensors"), 6, "double_blocks.1.txt_attn.qkv", "img_in")
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	for _, name := range []string{"a", "b"} {
		cfg := testConfig(t.TempDir())
		cfg.Models.Dirs = []string{models, loras}
		startAgentWith(t, name, token(t, conn), cfg)
	}
	return co, path
}

func TestChangingAGroupReadsNoWeight(t *testing.T) { simulate(t, testChangingAGroupReadsNoWeight) }

// The spec changes under its id, as for a client's request. An operator's deploy would get a new id.
func testChangingAGroupReadsNoWeight(t *testing.T) {
	co, path := startTwoAgentsWithLoRAs(t)
	conn, records := operator(t, co), storeOf(t, co)
	deploySplit(t, conn, "tokens")
	status := await(t, conn, "a group", ready)
	want, spec := withStrengths(t, conn, nil, nil), status.Spec
	defer scrambleUnnoticed(t, path)()
	apply := func(change string, members int) {
		t.Helper()
		spec.Generation++
		if _, err := store.Put(t.Context(), records, store.SpecKey("demo"), spec); err != nil {
			t.Fatal(err)
		}
		await(t, conn, change, func(s *pb.DeploymentStatus) bool {
			return s.Ready && s.Plan.Generation == spec.Generation && len(s.Plan.Stages[0].Members) == members
		})
		if !bytes.Equal(withStrengths(t, conn, nil, nil), want) {
			t.Errorf("%s: the scrambled file was read", change)
		}
	}
	spec.Workload.InFlight++
	apply("a larger workload", 2)
	// The other member may lack the weights that only text uses.
	spec.Split, spec.Pins = "", []*pb.Pin{{Node: status.Plan.Stages[0].Node, Blocks: 6}}
	apply("the leader alone", 0)
}

func TestOtherLoRAsReadNoWeight(t *testing.T) { simulate(t, testOtherLoRAsReadNoWeight) }

func testOtherLoRAsReadNoWeight(t *testing.T) {
	co, path := startTwoAgentsWithLoRAs(t)
	conn := operator(t, co)
	compute := func(lora string, strength float32) []byte {
		t.Helper()
		answer, err := pb.NewControlClient(conn).Deploy(t.Context(), &pb.DeployRequest{Spec: &pb.DeploymentSpec{
			Name: "demo", Model: "demo.safetensors", Workload: &pb.Workload{Dims: demoDims, InFlight: 2},
			Pins: []*pb.Pin{{Node: "a", Blocks: 6}}, Loras: []*pb.LoRA{{Name: lora, Mode: "merge", Strength: strength}},
		}})
		if err != nil {
			t.Fatal(err)
		}
		await(t, conn, "the plan of the spec", func(s *pb.DeploymentStatus) bool { return s.Ready && s.Plan.DeploymentId == answer.Spec.Id })
		return withStrengths(t, conn, nil, nil)
	}
	want := compute("style", 0.5)
	time.Sleep(5 * time.Second) // The agent reads the original weights after the load.
	defer scrambleUnnoticed(t, path)()
	if bytes.Equal(compute("other", 0.5), want) || bytes.Equal(compute("style", 0.8), want) {
		t.Error("another LoRA or another strength changes nothing")
	}
	if !bytes.Equal(compute("style", 0.5), want) {
		t.Error("the output differs from that of a fresh load")
	}
}
