// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployments

import (
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestPartsOfACheckpointHaveOwnLabels(t *testing.T) {
	for part, want := range map[string]string{"diffusion": "sd15", "vae": "sd15 (VAE)", "text_encoder": "sd15 (Text encoder)"} {
		spec := &pb.DeploymentSpec{Name: "studio-" + part, Client: "studio", ModelName: "old/sd15.safetensors", Recorded: &pb.RecordedModel{Part: part}}
		if got := labelOf(spec); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestDescriptionShowsNoHashes(t *testing.T) {
	upload := &pb.RecordedFile{Name: "upload ddebe5db3b7f37b7", Brought: true}
	for want, spec := range map[string]*pb.DeploymentSpec{
		"sd15.sft · 1 LoRA from ComfyUI": {Recorded: &pb.RecordedModel{Files: []*pb.RecordedFile{{Name: "sd15.sft"}, upload}}},
		"A model from ComfyUI":           {ModelName: upload.Name, Recorded: &pb.RecordedModel{Files: []*pb.RecordedFile{upload}}},
		"flux.sft · LoRA ink.sft":        {ModelName: "flux.sft", Loras: []*pb.LoRA{{Name: "styles/ink.sft"}}},
	} {
		if got := describeSpec(spec); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
