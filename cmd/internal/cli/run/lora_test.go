// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// The command that adds a LoRA keeps what the deployment has.
func TestDeployCommand(t *testing.T) {
	got := deployCommand(&pb.DeploymentSpec{
		Name: "flux", ModelName: "flux1-dev.safetensors", Dtype: "bf16", Excludes: []string{"c"},
		Workload:   &pb.Workload{Dims: map[string]int64{"width": 1024, "height": 768, "text_tokens": 512, "batch": 1}},
		Allocation: "cuda:0,8gb;cpu,*", ReserveBytes: 1e9, Split: "tokens", Kv: "int8",
		Pins: []*pb.Pin{{Node: "a", Blocks: 57}}, Loras: []*pb.LoRA{{Name: "style.safetensors", Mode: "merge", Strength: 0.5}},
	}, "detail.safetensors")
	want := "distorch deploy flux --model flux1-dev.safetensors --workload 1024x768,batch=1,tokens=512 --dtype bf16 --pin a=0-56 --exclude c --allocation 'cuda:0,8gb;cpu,*' --reserve 1000000000B --split tokens --kv int8 --lora style.safetensors:0.5 --lora detail.safetensors --lora-mode merge"
	if got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

// A run's strengths are of LoRAs that the deployment has, one for each.
func TestRunStrengths(t *testing.T) {
	spec := &pb.DeploymentSpec{Name: "flux", ModelName: "dev", Loras: []*pb.LoRA{{Id: "1", Name: "style.safetensors"}, {Id: "2", Name: "detail.safetensors"}}}
	for name, tc := range map[string]struct {
		flags []string
		want  string
	}{
		"two":               {[]string{"style:0.5", "detail:1:0"}, ""},
		"one LoRA twice":    {[]string{"style:1", "style.safetensors:2"}, "style.safetensors already has a strength"},
		"no strength":       {[]string{"style"}, "the strength is missing or not a number"},
		"no number":         {[]string{"style:much"}, "the strength is missing or not a number"},
		"one that it lacks": {[]string{"stile:1"}, "deployment flux has no LoRA stile (it has style.safetensors, detail.safetensors); to add it, run: distorch deploy"},
	} {
		got, err := runStrengths(nil, nil, spec, tc.flags)
		switch {
		case tc.want == "" && (err != nil || len(got) != len(tc.flags)):
			t.Errorf("%s: %v, %v", name, got, err)
		case tc.want != "" && (err == nil || cmdutil.ExitCode(err) != cmdutil.ExitUsage || !strings.Contains(err.Error(), tc.want)):
			t.Errorf("%s: %v, want %s", name, err, tc.want)
		}
	}
}

// What has no room is said in the words of a workload that has.
func TestPlacedFor(t *testing.T) {
	spec := &pb.DeploymentSpec{Name: "flux", Workload: &pb.Workload{Dims: map[string]int64{"width": 128, "height": 128, "text_tokens": 16, "batch": 1, "ref0_width": 128, "ref0_height": 64}}}
	latent := func(height, width int64) sampler.Latent {
		return sampler.Latent{Shape: tensor.Shape{1, 16, height, width}}
	}
	model := sampler.ModelOf(flux.Model{Channels: 16, Hidden: 64, Heads: 2, MLP: 256, Context: 64, Vector: 64, Double: 1, Single: 1, Axes: []int64{8, 12, 12}, Guidance: true})
	r := sampler.Request{Model: model, Width: 128, Height: 128, RefMethod: "uxo", References: []sampler.Latent{latent(8, 16)}, Text: sampler.Text{Inputs: []sampler.Input{{Name: "context", Shape: tensor.Shape{1, 16, 4}}}}}
	if err := checkWorkload(spec, r); err != nil {
		t.Error(err)
	}
	r.References = []sampler.Latent{latent(16, 8), latent(4, 4)}
	r.Text.Mask = []float32{0}
	err := checkWorkload(spec, r)
	want := "deployment flux has reserved memory for 128x128,batch=1,ref=128x64,tokens=16; for this request, deploy it again with --workload 128x128,mask=1,batch=1,ref=128x128,ref=32x32,tokens=16"
	if err == nil || cmdutil.ExitCode(err) != cmdutil.ExitUsage || err.Error() != want {
		t.Errorf("got  %v\nwant %s", err, want)
	}
}

func TestDeployCommandKeepsAPair(t *testing.T) {
	got := deployCommand(&pb.DeploymentSpec{Name: "wan", ModelName: "high", With: "low", Loras: []*pb.LoRA{{Name: "style@low", Strength: 0.5}}}, "")
	if !strings.Contains(got, " --with low ") || !strings.HasSuffix(got, " --lora style:0.5@low") {
		t.Errorf("%q lacks the second model or its LoRA", got)
	}
}
