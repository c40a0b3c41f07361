// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// TestNames: files that have other names on other nodes, and files of one name.
func TestNames(t *testing.T) { simulate(t, testNames) }

func testNames(t *testing.T) {
	c := newCluster(t)
	const file = "diffusion_pytorch_model.safetensors"
	put(c, store.ModelKey("m1"), modelRecord("m1", file, tiny, tensor.F32))
	put(c, store.ModelKey("m2"), modelRecord("m2", "demo.safetensors", tiny, tensor.F32))
	put(c, store.ModelKey("l1"), &pb.ModelRecord{Id: "l1", Name: "style.safetensors", Architecture: lora.Architecture})
	put(c, store.ModelKey("l2"), &pb.ModelRecord{Id: "l2", Name: "style.safetensors", Architecture: lora.Architecture})
	put(c, store.ModelKey("half"), modelRecord("half", "demo.safetensors", tiny, tensor.BF16)) // while it was written
	c.join("m1", map[string]float64{"a": 1e9, "b": 1e9})
	hold := func(model, node string, paths ...string) {
		put(c, store.HolderKey(model, "n-"+node), &pb.HolderRecord{Model: model, Node: "n-" + node, Path: paths[0], Paths: paths})
	}
	hold("m1", "a", "/m/krea/"+file)
	put(c, store.HolderKey("m2", "n-a"), &pb.HolderRecord{Model: "m2", Node: "n-a", Path: "/m/demo.safetensors", Paths: []string{"/m/demo.safetensors"}})
	hold("m2", "b", `D:\m\FLUX1-krea.safetensors`, `D:\m\copy of demo.safetensors`)
	hold("l1", "a", "/m/loras/ink/style.safetensors")
	hold("l2", "a", "/m/loras/oil/style.safetensors")
	co, op := c.new("one:1"), c.as(identity.RoleOperator)
	deploy := func(name, model string, loras ...*pb.LoRA) (*pb.DeploymentSpec, error) {
		res, err := co.Deploy(op, &pb.DeployRequest{Spec: spec(name, model, func(s *pb.DeploymentSpec) { s.Loras = loras }), IfChanged: true})
		return res.GetSpec(), err
	}
	for ref, want := range map[string]string{
		"demo": "m2", "FLUX1-krea": "m2", "copy of demo.safetensors": "m2", file: "m1", "krea/diffusion_pytorch_model": "m1", `krea\` + file: "m1",
	} {
		if s, err := deploy("x", ref); err != nil || s.Model != want {
			t.Errorf("%s: %v, %v", ref, s, err)
		}
	}

	// A second file of the name comes: the deployment that says the bare name keeps its own.
	before, err := deploy("old", file)
	if err != nil || before.ModelName != file {
		t.Fatalf("%v, %v", before, err)
	}
	put(c, store.ModelKey("m3"), modelRecord("m3", file, tiny, tensor.BF16))
	hold("m3", "a", "/m/wan/"+file)
	if s, err := deploy("old", file); err != nil || s.Model != "m1" || s.Generation != before.Generation {
		t.Errorf("a deployment under a bare name: %v, %v", s, err)
	}
	if _, err := deploy("new", file); status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), "with its folder: krea/"+file+", wan/"+file) {
		t.Errorf("a name of two files: %v", err)
	}
	if s, err := deploy("new", "wan/"+file); err != nil || s.Model != "m3" || s.ModelName != "wan/"+file {
		t.Errorf("named by folder: %v, %v", s, err)
	}
	all, err := co.ListModels(op, &pb.ListModelsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	listed := ""
	for _, m := range all.Models {
		listed += m.Record.Name + " "
	}
	if want := "demo.safetensors ink/style.safetensors krea/" + file + " oil/style.safetensors wan/" + file + " "; listed != want {
		t.Errorf("models are %s, want %s", listed, want)
	}
	if _, err := resolveModel(mustRead(c), kindLoRA, "style"); err == nil || !strings.Contains(err.Error(), "ink/style.safetensors, oil/style.safetensors") {
		t.Errorf("a LoRA's name in two folders: %v", err)
	}
	for ref, want := range map[string]string{"ink/style": "l1", `loras\oil\style.safetensors`: "l2"} {
		if id, err := resolveModel(mustRead(c), kindLoRA, ref); err != nil || id != want {
			t.Errorf("%s: %s, %v", ref, id, err)
		}
	}
	if id, err := resolveModel(mustRead(c), kindLoRA, "style", "l2"); err != nil || id != "l2" {
		t.Errorf("a LoRA that the deployment has: %s, %v", id, err)
	}
}

// TestFindModel is what clients of the HTTPS endpoint are told, who name a model with a word.
func TestFindModel(t *testing.T) {
	t.Parallel()
	m := func(id, architecture, path string) *pb.ModelStatus {
		return &pb.ModelStatus{
			Record: &pb.ModelRecord{Id: id, Name: naming.Base(path), Architecture: architecture},
			Copies: []*pb.ModelCopy{{Paths: []string{path}}},
		}
	}
	all := []*pb.ModelStatus{
		m("m1", "flux", "/m/krea/x.safetensors"), m("m2", "flux", "/m/wan/x.safetensors"), m("m3", "flux", "/m/ink.gguf"),
		m("l1", lora.Architecture, "/m/loras/ink.safetensors"), m("l2", lora.Architecture, "/m/loras/oil.safetensors"),
	}
	unused := []*pb.UnusedFile{{Node: "den", Path: "/m/odd.safetensors", Reason: "a web page"}, {Node: "den", Path: "/m/new.gguf", Reason: "it is still being written", Growing: true},
		{Node: "den", Path: "/m/sdxl.safetensors", Reason: "this is SDXL", Unsupported: true}, {Node: "pit", Path: "/m/odd/sdxl.safetensors", Reason: "this is SDXL", Unsupported: true},
		{Node: "pit", Path: "/m/odd/half.safetensors", Reason: "cut short"}, {Node: "pit", Path: "/m/half.safetensors", Reason: "this is SDXL", Unsupported: true}}
	for ref, want := range map[string]string{"krea/x": "m1", `wan\x.safetensors`: "m2", "ink": "m3", "oil": "l2", "l1": "l1"} {
		if id, err := FindModel(all, nil, ref); err != nil || id != want {
			t.Errorf("%s: %s, %v, want %s", ref, id, err, want)
		}
	}
	for _, c := range []struct {
		ref  string
		code codes.Code
		want string
	}{
		{"x", codes.InvalidArgument, `model "x" is the name of 2 different files: name one with its folder: krea/x.safetensors, wan/x.safetensors`},
		{"odd", codes.NotFound, `no model "odd" here: den has odd.safetensors and does not use it: a web page`},
		{"new", codes.NotFound, `no model "new" here: den has new.gguf: it is still being written`},
		{"sdxl", codes.Unimplemented, `no model "sdxl" here: den has sdxl.safetensors and does not use it: this is SDXL; pit has sdxl.safetensors and does not use it: this is SDXL`},
		{"half", codes.NotFound, `no model "half" here: pit has half.safetensors and does not use it: cut short; pit has half.safetensors and does not use it: this is SDXL`},
		{"zzz", codes.NotFound, `no model "zzz" here; there are ink.gguf, krea/x.safetensors, wan/x.safetensors`},
	} {
		if _, err := FindModel(all, unused, c.ref); status.Code(err) != c.code || status.Convert(err).Message() != c.want {
			t.Errorf("%s: %v, want %s", c.ref, err, c.want)
		}
	}
}

func mustRead(c *cluster) *store.State {
	c.Helper()
	st, err := c.store.ReadState(c.Context())
	if err != nil {
		c.Fatal(err)
	}
	return st
}

// TestNodesLookBeforeANameIsUnknown: what came a moment ago is found, and what is
// there and not used says why.
func TestNodesLookBeforeANameIsUnknown(t *testing.T) { simulate(t, testNodesLookBeforeANameIsUnknown) }

func testNodesLookBeforeANameIsUnknown(t *testing.T) {
	c := newCluster(t)
	put(c, store.ModelKey("m1"), modelRecord("m1", "tiny.safetensors", tiny, tensor.F32))
	c.join("m1", map[string]float64{"a": 1e9, "b": 1e9})
	co, op := c.new("one:1"), c.as(identity.RoleOperator)
	ask := func(model string) error {
		_, err := co.Plan(op, &pb.PlanRequest{Spec: spec("", model)})
		return err
	}
	if err := ask("zz"); status.Code(err) != codes.NotFound || !strings.Contains(err.Error(), "there is tiny.safetensors") {
		t.Errorf("a name that nothing is like: %v", err)
	}
	looked := make(chan string, 100)
	co.cfg.Look = func(_ context.Context, address, node string, req *pb.LookRequest) (*pb.LookResponse, error) {
		looked <- node + " " + strings.Join(req.Names, ",")
		if node == "n-b" {
			return nil, status.Error(codes.Unimplemented, "the version before")
		}
		if req.Names[0] == "fresh" {
			put(c, store.ModelKey("m2"), modelRecord("m2", "fresh.safetensors", tiny, tensor.F32))
			put(c, store.HolderKey("m2", "n-a"), &pb.HolderRecord{Model: "m2", Node: "n-a", Path: "/m/fresh.safetensors", Paths: []string{"/m/fresh.safetensors"}})
		}
		return &pb.LookResponse{Unused: []*pb.UnusedFile{
			{Node: "a", Path: "/m/tiny-nf4.safetensors", Reason: "NF4 of bitsandbytes"},
			{Node: "a", Path: "/m/big.safetensors", Reason: "it is still being written (1 GB so far)", Growing: true},
		}}, nil
	}
	if err := ask("tiny"); err != nil || len(looked) > 0 {
		t.Errorf("a known model: %v, %d looks", err, len(looked))
	}
	if err := ask("fresh"); err != nil || len(looked) != 2 {
		t.Errorf("a file that came a moment ago: %v, %d looks", err, len(looked))
	}
	for ref, want := range map[string]string{
		"tiny-nf4": `no model "tiny-nf4" here: a has tiny-nf4.safetensors and does not use it: NF4 of bitsandbytes`,
		"big":      `no model "big" here: a has big.safetensors: it is still being written (1 GB so far)`,
		"tyni":     `did you mean "tiny.safetensors"?`,
	} {
		if err := ask(ref); status.Code(err) != codes.NotFound || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %s", ref, err, want)
		}
	}
	all, err := co.ListModels(op, &pb.ListModelsRequest{Look: true, LookFor: "x"})
	if err != nil || len(all.Unused) != 2 {
		t.Errorf("listed %v, %v", all, err)
	}

	// Known, and no node has it any more: they look too.
	put(c, store.ModelKey("m4"), modelRecord("m4", "back.safetensors", tiny, tensor.F32))
	co.cfg.Look = func(context.Context, string, string, *pb.LookRequest) (*pb.LookResponse, error) {
		put(c, store.HolderKey("m4", "n-a"), &pb.HolderRecord{Model: "m4", Node: "n-a", Path: "/m/back.safetensors", Paths: []string{"/m/back.safetensors"}})
		return nil, errors.New("and then it went away")
	}
	res, err := co.Plan(op, &pb.PlanRequest{Spec: spec("", "back")})
	if err != nil || len(res.Plan.Stages) == 0 {
		t.Errorf("a file that came back: %v, %v", res, err)
	}
}

// What a deployment was told about faster plans stays when a client that says nothing of them
// asks for the same one again.
func TestSameSpecKeepsRebalance(t *testing.T) {
	t.Parallel()
	before := spec("demo", "m1", func(s *pb.DeploymentSpec) { s.Rebalance = reconcile.RebalanceLive })
	for mode, same := range map[string]bool{"": true, reconcile.RebalanceLive: true, reconcile.RebalanceNever: false} {
		asked := spec("demo", "m1", func(s *pb.DeploymentSpec) { s.Rebalance = mode })
		if specs.IsSame(before, asked, asked) != same {
			t.Errorf("%q after live: it should be the same: %v", mode, same)
		}
	}
}
