// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"testing"

	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// TestOwner: a deployment belongs to the set that it was made with, whoever changes it.
func TestOwner(t *testing.T) { simulate(t, testOwner) }

func testOwner(t *testing.T) {
	c := newCluster(t)
	put(c, store.ModelKey("m"), modelRecord("m", "demo.safetensors", tiny, tensor.F32))
	c.join("m", map[string]float64{"a": 1e9})
	co, op := c.new("one:1"), c.as(identity.RoleOperator)
	deploy := func(name, owner, dtype string, generation uint64) {
		t.Helper()
		s := spec(name, "demo", func(s *pb.DeploymentSpec) { s.Owner, s.Dtype = owner, dtype })
		res, err := co.Deploy(op, &pb.DeployRequest{Spec: s, IfChanged: true})
		if err != nil {
			t.Fatal(err)
		}
		want := name
		if want == "byhand" {
			want = ""
		}
		if res.Spec.Owner != want || res.Spec.Generation != generation {
			t.Errorf("%s by %q: owner %q, generation %d, want %q and %d", name, owner, res.Spec.Owner, res.Spec.Generation, want, generation)
		}
	}
	deploy("chart", "chart", "f32", 1)
	deploy("chart", "chart", "f32", 1)
	deploy("chart", "", "bf16", 2)
	deploy("chart", "other", "bf16", 2)
	deploy("byhand", "", "f32", 1)
	deploy("byhand", "chart", "f32", 1)
	deploy("byhand", "chart", "bf16", 2)
}
