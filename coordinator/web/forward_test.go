// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"errors"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// A model that takes a time for each frame of the latent gets the forward's for all.
func TestTimeOfEachFrame(t *testing.T) {
	frames := graph.D("T")
	g := &graph.Model{Inputs: []graph.Value{
		{Name: "x", Shape: []graph.Expr{graph.D("B"), graph.Int(2), frames, graph.D("h")}}, {Name: "timestep", Shape: []graph.Expr{graph.D("B"), frames}},
	}}
	for name, tc := range map[string]struct{ x, time, want tensor.Shape }{
		"one for all":    {tensor.Shape{1, 2, 3, 4}, tensor.Shape{1}, tensor.Shape{1, 3}},
		"one for each":   {tensor.Shape{1, 2, 3, 4}, tensor.Shape{1, 3}, tensor.Shape{1, 3}},
		"nothing in x":   {tensor.Shape{1, 0, 1 << 40, 4}, tensor.Shape{1}, tensor.Shape{1}},
		"x without time": {tensor.Shape{1, 2, 3}, tensor.Shape{1}, tensor.Shape{1}},
	} {
		elements := func(s tensor.Shape) []float32 {
			n, err := s.Elements()
			if err != nil {
				t.Fatal(err)
			}
			return slices.Repeat([]float32{7}, int(n))
		}
		f := &forwardRequest{step32: []*pb.Tensor{float32Tensor("x", tc.x, elements(tc.x)), float32Tensor("timestep", tc.time, elements(tc.time))}}
		if err := f.split(g); err != nil {
			t.Fatal(err)
		}
		got := f.step32[1]
		if want := float32Tensor("timestep", tc.want, elements(tc.want)); !tc.want.Equal(got.Shape) || !slices.Equal(got.Data, want.Data) {
			t.Errorf("%s: %v, want %v", name, got, want)
		}
	}
}

// A model says which inputs come with every step: a new value of one leaves the
// conditioning what it was.
func TestInputsOfEveryStep(t *testing.T) {
	g := &graph.Model{Inputs: []graph.Value{{Name: "context"}, {Name: "target", PerStep: true}}}
	digest := func(target, context float32) string {
		f := &forwardRequest{conditioning: map[string]*pb.Tensor{
			"target":  float32Tensor("target", tensor.Shape{1}, []float32{target}),
			"context": float32Tensor("context", tensor.Shape{1}, []float32{context}),
		}}
		f.digest = f.sum()
		if err := f.split(g); err != nil {
			t.Fatal(err)
		}
		if len(f.step32) != 1 || f.step32[0].Name != "target" || len(f.conditioningList()) != 1 {
			t.Errorf("with every step come %v, once %v", f.step32, f.conditioningList())
		}
		return f.digest
	}
	if digest(1, 7) != digest(2, 7) || digest(1, 7) == digest(1, 8) {
		t.Error("the digest of the conditioning is not that of what stays the same")
	}
}

// A family may make the inputs of a step of what the client sends.
func TestInputsThatTheFamilyMakes(t *testing.T) {
	step := arch.StepInputs{Names: []string{"mask"}, Inputs: func(given map[string]arch.Input) (map[string]arch.Input, error) {
		if given["mask"].Values == nil {
			return nil, errors.New("no mask")
		}
		return map[string]arch.Input{"x": given["x"], "times": {Shape: tensor.Shape{1}, Values: []float32{given["timestep"].Values[0] * given["mask"].Values[0]}}}, nil
	}}
	tensors := []*pb.Tensor{
		float32Tensor("timestep", tensor.Shape{1}, []float32{0.5}), float32Tensor("x", tensor.Shape{2}, []float32{1, 2}), float32Tensor("mask", tensor.Shape{1}, []float32{3}),
	}
	f := &forwardRequest{step32: slices.Clone(tensors)}
	if err := f.make(step); err != nil {
		t.Fatal(err)
	}
	want := []*pb.Tensor{float32Tensor("times", tensor.Shape{1}, []float32{1.5}), tensors[1]}
	if d := cmp.Diff(want, f.step32, protocmp.Transform()); d != "" {
		t.Errorf("inputs of the step (-want +got):\n%s", d)
	}
	f = &forwardRequest{step32: tensors[:2]}
	if err := f.make(step); asError(err).Code != CodeBadRequest {
		t.Errorf("without what the family wants: %v", err)
	}
}
