// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"encoding/json"
	"net/http"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/runcore"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func (c *cluster) Replicas(ctx context.Context, deployment string, demand *pb.Demand) (*pb.DeploymentStatus, error) {
	res, err := c.Status(ctx, &pb.StatusRequest{Name: deployment})
	if err != nil {
		return nil, err
	}
	c.change(func() { c.demand = demand })
	return res.Deployments[0], nil
}

// replicaAnswers gets every documented status of the routes for replicas.
func (r *rig) replicaAnswers() {
	r.Helper()
	for _, c := range []struct {
		method, deployment, body string
		want                     int
	}{
		{"GET", "theirs", "", 200},
		{"GET", "nothing", "", 404},
		{"POST", "theirs", `{"ready":-1}`, 400},
		{"POST", "nothing", `{"ready":2}`, 404},
		{"POST", "theirs", `{"ready":1000,"expected":80,"any_class":true}`, 200},
	} {
		if a := r.do("all", c.method, "/v1/deployments/"+c.deployment+"/replicas", []byte(c.body)); a.status != c.want {
			r.Errorf("%s of the replicas of %s with %s: %d, want %d: %s", c.method, c.deployment, c.body, a.status, c.want, a.body)
		}
	}
	if want := (&pb.Demand{Ready: maxReady, Expected: 80, AnyClass: true}); !proto.Equal(r.demand, want) {
		r.Errorf("the demand is %v, want %v", r.demand, want)
	}
}

func TestReplicaViews(t *testing.T) {
	stage := func(node string, pipeline uint32, class string, seconds float64) *pb.Stage {
		return &pb.Stage{NodeName: node, Pipeline: pipeline, Blocks: 1, NumericsClass: class, OnDemand: node == "c", Forecast: &pb.StageForecast{ComputeSeconds: seconds, HopSeconds: 0.25}}
	}
	for name, c := range map[string]struct {
		plan *pb.Plan
		want string
	}{
		"two stages and a replica that loads": {
			&pb.Plan{Stages: []*pb.Stage{stage("a", 0, "x", 1), stage("b", 0, "x", 2), stage("c", 1, "y", 4)}},
			`[{"name":"a","nodes":["a","b"],"numerics_class":"x","compute_seconds":2,"transfer_seconds":0.5,"ready":true,"on_demand":false},` +
				`{"name":"c","nodes":["c"],"numerics_class":"y","compute_seconds":4,"transfer_seconds":0.5,"ready":false,"on_demand":true}]`,
		},
		"pinned branches count as one": {
			&pb.Plan{Objective: "pair", Stages: []*pb.Stage{stage("a", 0, "x", 1), stage("b", 1, "y", 2), stage("c", 2, "y", 4)}},
			`[{"name":"a","nodes":["a","b"],"numerics_class":"x | y","compute_seconds":1,"transfer_seconds":0.5,"ready":false,"on_demand":false},` +
				`{"name":"c","nodes":["c"],"numerics_class":"y","compute_seconds":4,"transfer_seconds":0.5,"measured_seconds":8,"busy_seconds":24,"ready":true,"on_demand":true}]`,
		},
	} {
		got, err := json.Marshal(newReplicaViews(&pb.DeploymentStatus{Plan: c.plan, Ready: true, Loading: []uint32{1}}, map[int]endpoint.PipelineTimes{2: {ForwardSeconds: 8, BusySeconds: 24}}))
		if d := cmp.Diff(c.want, string(got)); d != "" || err != nil {
			t.Errorf("%s: %v (-want +got):\n%s", name, err, d)
		}
	}
}

func TestReadBinding(t *testing.T) {
	for _, c := range []struct {
		node, only string
		want       runcore.Binding
		isBad      bool
	}{
		{},
		{node: "my%20pc", want: runcore.Binding{Node: "my pc"}},
		{node: "b", only: "1", want: runcore.Binding{Node: "b", Only: true}},
		{node: "%", isBad: true},
		{node: "b", only: "yes", isBad: true},
		{only: "1", isBad: true},
	} {
		got, err := readBinding(http.Header{headerReplica: {c.node}, headerReplicaOnly: {c.only}})
		if got != c.want || (err != nil) != c.isBad {
			t.Errorf("node %q, only %q: %+v, %v", c.node, c.only, got, err)
		}
	}
}
