// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"path/filepath"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// startRedeploying starts two agents. It returns their model file, and a function that deploys it with a merged
// LoRA, or with none, and runs a forward. The first deployment must be a group.
func startRedeploying(t *testing.T) (string, func(isGroup bool, lora string, strength float32) []byte) {
	t.Helper()
	models, path, _ := ownCopy(t)
	loras := demoLoRA(t)
	writeLoRA(t, filepath.Join(loras, "other.safetensors"), 6, "double_blocks.1.txt_attn.qkv", "img_in")
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	for _, name := range []string{"a", "b"} {
		cfg := testConfig(t.TempDir())
		cfg.Models.Dirs = []string{models, loras}
		startAgentWith(t, name, token(t, conn), cfg)
	}
	var leader string // the other member may omit the weights that only text uses
	control := pb.NewControlClient(conn)
	return path, func(isGroup bool, lora string, strength float32) []byte {
		t.Helper()
		spec := &pb.DeploymentSpec{
			Name: "demo", Model: "demo.safetensors", Workload: &pb.Workload{Dims: demoDims, InFlight: 2}, Split: "tokens",
			Loras: []*pb.LoRA{{Name: lora, Mode: "merge", Strength: strength}},
		}
		if lora == "" {
			spec.Loras = nil
		}
		if !isGroup {
			spec.Split, spec.Pins = "", []*pb.Pin{{Node: leader, Blocks: 6}}
		}
		answer, err := control.Deploy(t.Context(), &pb.DeployRequest{Spec: spec})
		if err != nil {
			t.Fatal(err)
		}
		status := await(t, conn, "the plan of the spec", func(s *pb.DeploymentStatus) bool {
			return s.Ready && s.Plan.DeploymentId == answer.Spec.Id && s.Plan.Generation == answer.Spec.Generation && len(s.Plan.Stages[0].Members) > 0 == isGroup
		})
		leader = status.Plan.Stages[0].NodeName
		return withStrengths(t, conn, nil, nil)
	}
}

func TestLeavingAGroupReadsNoWeight(t *testing.T) { simulate(t, testLeavingAGroupReadsNoWeight) }

func testLeavingAGroupReadsNoWeight(t *testing.T) {
	path, compute := startRedeploying(t)
	want := compute(true, "", 0)
	defer scrambleUnnoticed(t, path)()
	if !bytes.Equal(compute(false, "", 0), want) {
		t.Error("the leader has read the scrambled file")
	}
}

func TestOtherLoRAsReadNoWeight(t *testing.T) { simulate(t, testOtherLoRAsReadNoWeight) }

func testOtherLoRAsReadNoWeight(t *testing.T) {
	path, compute := startRedeploying(t)
	want := compute(true, "style", 0.5)
	defer scrambleUnnoticed(t, path)()
	if bytes.Equal(compute(true, "other", 0.5), want) || bytes.Equal(compute(true, "style", 0.8), want) {
		t.Error("another LoRA or another strength changes nothing")
	}
	if !bytes.Equal(compute(true, "style", 0.5), want) {
		t.Error("the output differs from that of a fresh load")
	}
}
