// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"path/filepath"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestPlanChangesReadNoWeight(t *testing.T) { simulate(t, testPlanChangesReadNoWeight) }

// Other LoRAs, other strengths and another split give the output of a fresh load, although the model's
// file is scrambled.
func testPlanChangesReadNoWeight(t *testing.T) {
	models, path, _ := ownCopy(t)
	loras := demoLoRA(t)
	writeLoRA(t, filepath.Join(loras, "other.safetensors"), 6, "double_blocks.1.txt_attn.qkv", "img_in")
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	for _, name := range []string{"a", "b"} {
		cfg := testConfig(t.TempDir())
		cfg.Models.Dirs = []string{models, loras}
		startAgentWith(t, name, token(t, conn), cfg)
	}
	control := pb.NewControlClient(conn)
	compute := func(isGroup bool, lora string, strength float32) []byte {
		t.Helper()
		spec := &pb.DeploymentSpec{
			Name: "demo", Model: "demo.safetensors", Workload: &pb.Workload{Dims: demoDims, InFlight: 2}, Split: "tokens",
			Loras: []*pb.LoRA{{Name: lora, Mode: "merge", Strength: strength}},
		}
		if !isGroup {
			spec.Split, spec.Pins = "", []*pb.Pin{{Node: "a", Blocks: 6}}
		}
		answer, err := control.Deploy(t.Context(), &pb.DeployRequest{Spec: spec})
		if err != nil {
			t.Fatal(err)
		}
		await(t, conn, "the plan of the spec", func(s *pb.DeploymentStatus) bool {
			return s.Ready && s.Plan.DeploymentId == answer.Spec.Id && s.Plan.Generation == answer.Spec.Generation && len(s.Plan.Stages[0].Members) > 0 == isGroup
		})
		return withStrengths(t, conn, nil, nil)
	}
	want := compute(true, "style", 0.5)
	defer scrambleUnnoticed(t, path)()
	for _, isGroup := range []bool{true, false} {
		for lora, strength := range map[string]float32{"style": 0.8, "other": 0.5} {
			if bytes.Equal(compute(isGroup, lora, strength), want) {
				t.Errorf("group %t: %s at %v changes nothing", isGroup, lora, strength)
			}
			if !bytes.Equal(compute(isGroup, "style", 0.5), want) {
				t.Errorf("group %t: the output after %s at %v differs from that of a fresh load", isGroup, lora, strength)
			}
		}
	}
}
