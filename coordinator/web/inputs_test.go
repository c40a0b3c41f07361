// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"net/http"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/krea2"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// oneModel is a cluster whose deployment runs the given model.
type oneModel struct {
	*cluster
	params arch.Params
}

func (c oneModel) ListModels(context.Context, *pb.ListModelsRequest) (*pb.ListModelsResponse, error) {
	values, err := arch.HyperParameters(c.params)
	record := &pb.ModelRecord{Id: "m", Architecture: c.params.Arch(), HyperParameters: values}
	return &pb.ListModelsResponse{Models: []*pb.ModelStatus{{Record: record}}}, err
}

func newRigOf(t *testing.T, params arch.Params) (*rig, *cluster) {
	t.Helper()
	c := newCluster()
	c.graph, c.plan.Model = params.Build(arch.Options{}), "m"
	return newRig(t, func(cfg *Config) { cfg.Control, cfg.Forwards = oneModel{c, params}, c }), c
}

// lastForward returns the request words and the conditioning of the cluster's last forward.
func (c *cluster) lastForward() (map[string]int64, map[string]*pb.Tensor) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f, tensors := c.forwards[len(c.forwards)-1], map[string]*pb.Tensor{}
	for _, t := range c.kept[f.Conditioning] {
		tensors[t.Name] = t
	}
	return f.Dims, tensors
}

func TestKrea2TakesReferencesOnlyWithAMethod(t *testing.T) {
	r, c := newRigOf(t, krea2.Family{}.Published()[0].Params)
	inputs := []input{
		{"x", tensor.F32, tensor.Shape{1, 16, 1, 4, 4}}, {"timestep", tensor.F32, tensor.Shape{1}},
		{"context", tensor.F32, tensor.Shape{1, 1, 30720}}, {"ref_latents.0", tensor.F32, tensor.Shape{1, 16, 1, 2, 2}},
	}
	for _, tc := range []struct {
		key, value string
		used       bool
		method     int64
	}{
		{"step", "0", false, 0},
		{"reference_method", "index_timestep_zero", true, 1},
		{"reference_method", "unknown", true, 0},
		{"dims", `{"ref_method":0}`, true, 0},
		{"step", "1", false, 0},
	} {
		a := r.do("all", "POST", forwardPath, pack(t, map[string]string{"run": "r", tc.key: tc.value}, inputs...))
		if a.status != http.StatusOK {
			t.Fatalf("%s %s: %d %s", tc.key, tc.value, a.status, a.body)
		}
		words, tensors := c.lastForward()
		if (tensors["ref.0"] != nil) != tc.used || (words["ref0_height"] > 0) != tc.used || words["ref_method"] != tc.method {
			t.Errorf("%s %s: %d tensors with %v, want reference used %t with method %d", tc.key, tc.value, len(tensors), words, tc.used, tc.method)
		}
	}
}

func TestUnusableReferenceMethods(t *testing.T) {
	r, _ := newRigOf(t, tiny)
	for want, metadata := range map[string]map[string]string{
		"use one of offset, index, uxo": {"run": "r", "reference_method": "index_timestep_zero"},
		"give one of them":              {"run": "r", "reference_method": "index", "dims": `{"ref_method":2}`},
	} {
		if e := r.forward(metadata).failure(t); e.Code != CodeBadRequest || !strings.Contains(e.Message, want) {
			t.Errorf("%v: %v, want an error with %q", metadata, e, want)
		}
	}
}

func TestWidePooledVectorIsCropped(t *testing.T) {
	r, c := newRigOf(t, tiny)
	inputs := usualInputs()
	r.do("all", "POST", forwardPath, pack(t, map[string]string{"run": "r"}, inputs...)).metadata(t)
	_, want := c.lastForward()
	inputs[3].shape = tensor.Shape{1, 9}
	r.do("all", "POST", forwardPath, pack(t, map[string]string{"run": "r"}, inputs...)).metadata(t)
	if _, got := c.lastForward(); string(got["y"].Data) != string(want["y"].Data) {
		t.Errorf("y is %v, want %v", got["y"], want["y"])
	}
}
