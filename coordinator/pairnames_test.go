// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/lora"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// putPairFiles announces a pair and LoRAs under names as Civitai has them, on node a.
func (c *cluster) putPairFiles() {
	c.Helper()
	weights, err := wire.PackWeights([]*pb.WeightEntry{{Name: "head.head.diff_b", Dtype: "F32", Shape: []int64{64}}})
	if err != nil {
		c.Error(err)
	}
	for _, name := range []string{"mix_i2vHigh", "mix_i2vLow", "orbit_i2vHigh", "orbit_i2vLow", "speed"} {
		id, file := "id-"+name, name+".safetensors"
		if strings.HasPrefix(name, "mix") {
			c.video(id, file, video)
		} else {
			put(c, store.ModelKey(id), &pb.ModelRecord{Id: id, Name: file, Architecture: lora.Architecture, PackedWeights: weights})
		}
		put(c, store.HolderKey(id, "n-a"), &pb.HolderRecord{Model: id, Node: "n-a", Path: "/m/" + file, Paths: []string{"/m/" + file}})
	}
}

// pairSpec has the LoRAs at the strengths 1, 2, and so on.
func pairSpec(model, with string, loras ...string) *pb.DeploymentSpec {
	s := videoSpec("wan", model, with)
	for i, name := range loras {
		s.Loras = append(s.Loras, &pb.LoRA{Name: name, Strength: float32(i + 1)})
	}
	return s
}

func describeLoRAs(both ...[]*pb.LoRA) string {
	var models []string
	for _, loras := range both {
		var names []string
		for _, l := range loras {
			names = append(names, fmt.Sprintf("%s:%g", strings.TrimSuffix(l.GetName(), ".safetensors"), l.GetStrength()))
		}
		models = append(models, strings.Join(names, " "))
	}
	return strings.Join(models, " | ")
}

func TestLoRAsAreAssignedToTheModelsOfAPair(t *testing.T) {
	simulate(t, testLoRAsAreAssignedToTheModelsOfAPair)
}

func testLoRAsAreAssignedToTheModelsOfAPair(t *testing.T) {
	c := newCluster(t)
	c.join("id-mix_i2vHigh", map[string]float64{"a": 1e9})
	c.putPairFiles()
	co, op := c.new("one:1"), c.as(identity.RoleOperator)
	for want, spec := range map[string]*pb.DeploymentSpec{
		"orbit_i2vHigh:1 speed:3 | orbit_i2vLow:2 speed:3": pairSpec("mix_i2vHigh", "low", "orbit_i2vHigh", "orbit_i2vLow", "speed"),
		"speed:1 | speed:2":                 pairSpec("mix_i2vHigh", "low", "speed@high", "speed@LOW"),
		"orbit_i2vLow:1 | ":                 pairSpec("mix_i2vHigh", "low", "orbit_i2vLow@high"),
		"orbit_i2vHigh:1 | orbit_i2vHigh:1": pairSpec("mix_i2vHigh", "low", "orbit_i2vHigh@both"),
		"it is the other way round":         pairSpec("mix_i2vLow", "mix_i2vHigh"),
		"add --with, or leave @low out":     pairSpec("mix_i2vHigh", "", "speed@low"),
		"named twice for the model for":     pairSpec("mix_i2vHigh", "low", "speed", "speed@high"),
		"speed.safetensors is named twice":  pairSpec("mix_i2vHigh", "low", "speed", "speed@low"),
	} {
		res, err := co.Plan(op, &pb.PlanRequest{Spec: spec})
		got := describeLoRAs(res.GetPlan().GetLoras(), res.GetSecond().GetPlan().GetLoras())
		if got != want && (err == nil || !strings.Contains(err.Error(), want)) {
			t.Errorf("%q, %v, want %q", got, err, want)
		}
	}
}

// The assignment stays when a client's LoRAs or workload change, and a change of the second
// model's LoRAs alone is a change of the deployment.
func TestAssignedLoRAsOfAStoredPair(t *testing.T) { simulate(t, testAssignedLoRAsOfAStoredPair) }

func testAssignedLoRAsOfAStoredPair(t *testing.T) {
	c := newCluster(t)
	c.join("id-mix_i2vHigh", map[string]float64{"a": 1e9})
	c.putPairFiles()
	co, op := c.new("one:1"), c.as(identity.RoleOperator)
	state := func() *store.State {
		st, err := co.cfg.Store.ReadState(op)
		if err != nil {
			t.Fatal(err)
		}
		return st
	}
	for i, loras := range [][]string{{"orbit_i2vLow@high"}, {"orbit_i2vLow@high", "speed@low"}, {"orbit_i2vLow@high", "speed@low"}} {
		res, err := co.Deploy(op, &pb.DeployRequest{Spec: pairSpec("mix_i2vHigh", "low", loras...), IfChanged: true})
		if want := uint64(min(i+1, 2)); err != nil || res.GetSecond().GetGeneration() != want {
			t.Fatalf("%v: %v, %v, want generation %d", loras, res, err, want)
		}
	}
	if _, err := co.Bring(op, "wan", nil, state().Specs["wan"].Revision); err != nil {
		t.Fatal(err)
	}
	specs := state().Specs
	if got := describeLoRAs(specs["wan"].Value.GetLoras(), specs["wan.low"].Value.GetLoras()); got != "orbit_i2vLow:1 | speed:2" {
		t.Errorf("the models have %q", got)
	}
	resized, err := co.proposer.proposeWorkload(op, state(), specs["wan"].Value, specs["wan"].Value.GetWorkload())
	if got := describeLoRAs(resized.spec.GetLoras(), resized.second.GetLoras()); err != nil || got != "orbit_i2vLow:1 | speed:2" {
		t.Errorf("planned for another workload, the models have %q: %v", got, err)
	}
}

// The first request after the files were copied makes the nodes scan their folders.
func TestPairThatWasJustCopied(t *testing.T) { simulate(t, testPairThatWasJustCopied) }

func testPairThatWasJustCopied(t *testing.T) {
	for _, firstIsKnown := range []bool{false, true} {
		c := newCluster(t)
		c.join("id-mix_i2vHigh", map[string]float64{"a": 1e9})
		if firstIsKnown {
			c.video("id-mix_i2vHigh", "mix_i2vHigh.safetensors", video)
		}
		co := c.new("one:1")
		co.cfg.Look = func(context.Context, string, string, *pb.LookRequest) (*pb.LookResponse, error) {
			c.putPairFiles()
			return &pb.LookResponse{}, nil
		}
		res, err := co.Plan(c.as(identity.RoleOperator), &pb.PlanRequest{Spec: pairSpec("mix_i2vHigh", "low")})
		if err != nil || len(res.GetSecond().GetPlan().GetStages()) == 0 {
			t.Errorf("first file known %v: %v, %v", firstIsKnown, res, err)
		}
	}
}
