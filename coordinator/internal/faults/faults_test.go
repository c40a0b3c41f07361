// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package faults

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// newCluster returns a deployment without a plan that excludes den, which alone has its file.
func newCluster() (*store.State, *pb.DeploymentStatus) {
	st := &store.State{
		Nodes:    map[string]store.Entry[*pb.NodeRecord]{},
		Models:   map[string]store.Entry[*pb.ModelRecord]{"m": {Value: &pb.ModelRecord{}}},
		Holders:  map[store.NodeOf]store.Entry[*pb.HolderRecord]{{Of: "m", Node: "den"}: {Value: &pb.HolderRecord{Sums: "s"}}},
		Blames:   map[store.NodeOf]store.Entry[*pb.BlameRecord]{},
		Observed: map[store.NodeOf]store.Entry[*pb.Observed]{},
	}
	for _, id := range []string{"den", "attic"} {
		st.Nodes[id] = store.Entry[*pb.NodeRecord]{Value: &pb.NodeRecord{Id: id, Name: id}}
	}
	spec := &pb.DeploymentSpec{Name: "d", Model: "m", Excludes: []string{"den"}}
	return st, &pb.DeploymentStatus{Spec: spec, Plan: &pb.Plan{Deployment: "d", Infeasible: "deployment d: needs 9 GB"}}
}

func TestOfDeployment(t *testing.T) {
	type change func(*store.State, *pb.Plan)
	quarantine := func(r *pb.BlameRecord) change {
		return func(st *store.State, _ *pb.Plan) {
			st.Blames[store.NodeOf{Of: r.Node, Node: store.PeerPart(r.Peer)}] = store.Entry[*pb.BlameRecord]{Value: r}
		}
	}
	loseGPU := func(node string) change {
		return func(st *store.State, _ *pb.Plan) {
			st.Nodes[node].Value.Lost = []*pb.LostDevice{{Name: "cuda:0", Reason: "the GPU is full"}}
		}
	}
	report := func(file, device string) change {
		return func(st *store.State, p *pb.Plan) {
			p.Stages = []*pb.Stage{{Node: "attic", NodeName: "attic"}}
			o := &pb.Observed{State: pb.Observed_FAILED, Message: "stage 0 of d: boom", File: file, Device: device}
			st.Observed[store.NodeOf{Of: "d", Node: "attic"}] = store.Entry[*pb.Observed]{Value: o}
		}
	}
	bar := func(b *pb.BarredNode) change {
		return func(_ *store.State, p *pb.Plan) { p.Barred = append(p.Barred, b) }
	}
	blockGPU := func(st *store.State, _ *pb.Plan) {
		st.Nodes["attic"].Value.SeenDevices = []*pb.SeenDevice{{Blocked: true, Reason: "no driver"}}
	}
	forgetHashes := func(st *store.State, _ *pb.Plan) { st.Holders[store.NodeOf{Of: "m", Node: "den"}].Value.Sums = "" }
	unreachable := quarantine(&pb.BlameRecord{Node: "attic", Probation: durationpb.New(1)})
	for name, c := range map[string]struct {
		changes []change
		want    string
	}{
		"too little memory":          {nil, "plan attic needs 9 GB"},
		"an excluded node's GPU":     {[]change{loseGPU("den")}, "plan attic needs 9 GB"},
		"a lost GPU":                 {[]change{loseGPU("attic")}, "device attic the GPU is full"},
		"a GPU that never opened":    {[]change{blockGPU}, "device attic no driver"},
		"a quarantined copy":         {[]change{quarantine(&pb.BlameRecord{Node: "attic", Peer: "m", Why: "timeout"})}, "copy attic timeout"},
		"a source without hashes":    {[]change{forgetHashes}, "copy attic needs 9 GB"},
		"a quarantined load":         {[]change{bar(&pb.BarredNode{Node: "attic", Failed: true, Message: "stage 0 of d: boom"})}, "load attic boom"},
		"a reported copy":            {[]change{report(store.CopiedFile("m"), "")}, "copy attic boom"},
		"a reported load":            {[]change{report("", "cuda:0")}, "load attic boom"},
		"a reported crash":           {[]change{report("", "cuda:0"), loseGPU("attic")}, "device attic the GPU is full"},
		"a node that has left":       {[]change{bar(&pb.BarredNode{Node: "cellar"}), loseGPU("attic")}, "  "},
		"a node that does not reply": {[]change{unreachable}, "  "},
		"a pause":                    {[]change{func(_ *store.State, p *pb.Plan) { p.Paused = true }}, "  "},
	} {
		st, d := newCluster()
		for _, apply := range c.changes {
			apply(st, d.Plan)
		}
		f := OfDeployment(st, d)
		if got := fmt.Sprintf("%s %s %s", f.GetStage(), f.GetNode(), f.GetCause()); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
