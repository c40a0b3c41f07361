// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

var video = wan.Model{Channels: 16, Hidden: 96, Heads: 4, MLP: 160, Context: 48, Blocks: 3}

func (c *cluster) video(id, name string, m wan.Model) {
	c.Helper()
	params, err := arch.HyperParameters(m)
	if err != nil {
		c.Fatal(err)
	}
	g := m.Build(arch.Options{})
	r := &pb.ModelRecord{Id: id, Name: name, Architecture: m.Arch(), Graph: wire.ToProto(g), DefaultDtype: "bf16", HyperParameters: params}
	for weight, shape := range g.Weights() {
		r.Weights = append(r.Weights, &pb.WeightEntry{Name: weight, Dtype: "BF16", Shape: shape})
	}
	put(c, store.ModelKey(id), r)
}

func videoSpec(name, model, with string) *pb.DeploymentSpec {
	return &pb.DeploymentSpec{Name: name, Model: model, With: with, Workload: &pb.Workload{
		Dims: map[string]int64{"width": 64, "height": 48, "frames": 5, "text_tokens": 16, "batch": 1},
	}}
}

func TestPair(t *testing.T) { simulate(t, testPair) }

func testPair(t *testing.T) {
	c := newCluster(t)
	c.video("h", "wan2.2_t2v_high_noise_14B.safetensors", video)
	c.video("l", "Wan2.2-T2V-A14B-LowNoise-Q8_0.gguf", video)
	wide := video
	wide.Hidden = 192
	c.video("w", "wide_low_noise.safetensors", wide)
	put(c, store.ModelKey("f"), modelRecord("f", "flux.safetensors", tiny, tensor.F32))
	c.join("h", map[string]float64{"a": 1e9})
	put(c, store.HolderKey("l", "n-a"), &pb.HolderRecord{Model: "l", Node: "n-a", Path: "Wan2.2-T2V-A14B-LowNoise-Q8_0.gguf", Paths: []string{"Wan2.2-T2V-A14B-LowNoise-Q8_0.gguf"}})
	co, op := c.new("one:1"), c.as(identity.RoleOperator)
	deploy := func(s *pb.DeploymentSpec) error {
		_, err := co.Deploy(op, &pb.DeployRequest{Spec: s})
		return err
	}
	refused := func(what string, err error, text string) {
		t.Helper()
		if status.Code(err) != codes.InvalidArgument || !strings.Contains(fmt.Sprint(err), text) {
			t.Errorf("%s: %v, want %q", what, err, text)
		}
	}
	refused("the other way round", deploy(videoSpec("wan", "l", "h")), "by their names it is the other way round: use --model wan2.2_t2v_high_noise_14B.safetensors --with Wan2.2-T2V-A14B-LowNoise-Q8_0.gguf")
	refused("one file", deploy(videoSpec("wan", "h", "h")), "the file for high noise levels and that for low ones")
	refused("widths", deploy(videoSpec("wan", "h", "w")), "hidden 96 and 192")
	refused("families", deploy(videoSpec("wan", "h", "f")), "is wan and flux.safetensors is flux")
	refused("a model of pictures", deploy(videoSpec("flux", "f", "low")), "is not part of a pair: leave --with out")
	planned, err := co.Plan(op, &pb.PlanRequest{Spec: videoSpec("", "h", "l")})
	if err != nil || len(planned.GetSecond().GetPlan().GetStages()) == 0 {
		t.Fatalf("%v, %v", planned, err)
	}
	if err := deploy(videoSpec("wan.low", "h", "")); err != nil {
		t.Fatal(err)
	}
	refused("a name that is taken", deploy(videoSpec("wan", "h", "l")), "deployment wan.low, which already exists")
	if _, err := co.Undeploy(op, &pb.UndeployRequest{Name: "wan.low"}); err != nil {
		t.Fatal(err)
	}
	if err := deploy(videoSpec("wan", "h", "Wan2.2-T2V-A14B-LowNoise-Q8_0")); err != nil {
		t.Fatal(err)
	}
	refused("half of a pair", deploy(videoSpec("wan.low", "h", "")), "is the second model of wan")
	_, err = co.Undeploy(op, &pb.UndeployRequest{Name: "wan.low"})
	refused("half of a pair, removed", err, "is the second model of wan")
	names := func(want ...string) {
		t.Helper()
		res, err := co.Status(op, &pb.StatusRequest{})
		var got []string
		for _, d := range res.GetDeployments() {
			got = append(got, d.GetSpec().GetName())
		}
		if err != nil || strings.Join(got, " ") != strings.Join(want, " ") {
			t.Errorf("deployments %v, want %v: %v", got, want, err)
		}
	}
	names("wan", "wan.low")
	res, err := co.Status(op, &pb.StatusRequest{Name: "wan"})
	if s := res.GetDeployments()[0].GetSecond().GetSpec(); err != nil || s.GetModel() != "l" || s.GetFirst() != "wan" {
		t.Errorf("%v, %v", s, err)
	}
	same, err := co.Deploy(op, &pb.DeployRequest{Spec: videoSpec("wan", "h", "l"), IfChanged: true})
	if err != nil || same.GetSpec().GetGeneration() != res.GetDeployments()[0].GetSpec().GetGeneration() || same.GetSecond().GetModel() != "l" {
		t.Errorf("the same once more: %v, %v", same, err)
	}
	if err := deploy(videoSpec("wan", "h", "")); err != nil {
		t.Fatal(err)
	}
	names("wan")
	if err := deploy(videoSpec("wan", "h", "l")); err != nil {
		t.Fatal(err)
	}
	if _, err := co.Undeploy(op, &pb.UndeployRequest{Name: "wan"}); err != nil {
		t.Fatal(err)
	}
	names()
}

// LoRAs whose names say which model they are for go to that one, all others to both.
func TestLoRAsOfAPair(t *testing.T) {
	t.Parallel()
	all := []*pb.LoRA{
		{Name: "lightx2v_high_noise.safetensors"}, {Name: "lightx2v_low_noise.safetensors"}, {Name: "style.safetensors"},
		{Name: "Wan22_LOW_Lightning.safetensors"}, {Name: "Wan22_HIGH_Lightning.safetensors"}, {Name: "low_poly.safetensors"},
	}
	for model, want := range []string{
		"lightx2v_high_noise.safetensors style.safetensors Wan22_HIGH_Lightning.safetensors low_poly.safetensors",
		"lightx2v_low_noise.safetensors style.safetensors Wan22_LOW_Lightning.safetensors low_poly.safetensors",
	} {
		var got []string
		for _, l := range specs.LoRAsOfModel(all, video.Traits().Experts, model) {
			got = append(got, l.Name)
		}
		if strings.Join(got, " ") != want {
			t.Errorf("model %d: %v", model, got)
		}
	}
}

// Memory that models of a pair have by turns is taken once.
func TestTakenByTurns(t *testing.T) {
	t.Parallel()
	d := func(name, pair string, byTurns bool, peak, idle uint64, tiers ...*pb.BlockTier) *pb.DeploymentStatus {
		return &pb.DeploymentStatus{Plan: &pb.Plan{Deployment: name, Pair: pair, ByTurns: byTurns, Stages: []*pb.Stage{{
			Node: "n", Device: "cuda:0", Tiers: tiers, Forecast: &pb.StageForecast{PeakBytes: peak, IdleBytes: idle},
		}}}}
	}
	lent := &pb.BlockTier{Kind: pb.BlockTier_DONOR, Device: "cuda:1", Bytes: 5}
	for name, tc := range map[string]struct {
		all  []*pb.DeploymentStatus
		want uint64
	}{
		"apart":    {[]*pb.DeploymentStatus{d("wan", "wan.low", false, 100, 1), d("wan.low", "wan.low", false, 90, 1, lent)}, 190},
		"by turns": {[]*pb.DeploymentStatus{d("wan", "wan.low", false, 100, 1), d("wan.low", "wan.low", true, 90, 1, lent), {}}, 101},
	} {
		if got := Taken("n", tc.all); got["cuda:0"] != tc.want || got["cuda:1"] != 5 {
			t.Errorf("%s: %v, want %d", name, got, tc.want)
		}
	}
}
