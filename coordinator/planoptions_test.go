// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"bytes"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/placement/planner"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// TestPlanOptions asks about a pair of models with each option of distorch plan.
func TestPlanOptions(t *testing.T) { simulate(t, testPlanOptions) }

func testPlanOptions(t *testing.T) {
	c := newCluster(t)
	c.video("h", "wan2.2_t2v_high_noise_14B.safetensors", video)
	c.video("l", "wan2.2_t2v_low_noise_14B.safetensors", video)
	c.join("h", map[string]float64{"a": 8e9})
	put(c, store.HolderKey("l", "n-a"), &pb.HolderRecord{Model: "l", Node: "n-a"})
	co, op := c.new("one:1"), c.as(identity.RoleOperator)
	plan := func(o *pb.PlanOptions) (*pb.PlanResponse, *planner.Report) {
		t.Helper()
		res, err := co.Plan(op, &pb.PlanRequest{Spec: videoSpec("", "h", "l"), Options: o})
		if err != nil {
			t.Fatal(err)
		}
		r, err := planner.ParseReport(res.Report)
		if err != nil {
			t.Fatalf("%v, %v", res, err)
		}
		return res, r
	}
	released, r := plan(nil)
	if r.Verdict != nil {
		t.Error("a verdict that nobody asked for")
	}
	plain, _ := plan(&pb.PlanOptions{})
	if limited, _ := plan(&pb.PlanOptions{MaxNodes: 9}); !proto.Equal(plain, limited) || !proto.Equal(plain.Plan, released.Plan) {
		t.Errorf("an idle limit changes the answer:\n%v\n%v", plain, limited)
	}

	res, r := plan(&pb.PlanOptions{DefaultWorkload: true, Steps: 6})
	if v := r.Verdict; !proto.Equal(res.Plan, released.Plan) || v.Request.String() != "832x480, 81 frames, 6 steps, with guidance (CFG above 1)" {
		t.Errorf("the plan must keep the spec's request, and the verdict has %v", v.Request)
	}
	if usual, _ := plan(&pb.PlanOptions{DefaultWorkload: true, ReportUsual: true}); usual.Plan.Forecast.StepSeconds != r.Verdict.StepSeconds || usual.Second.Plan.Workload.Dims["frames"] != 81 {
		t.Errorf("the usual request: %v", usual)
	}

	res, r = plan(&pb.PlanOptions{Changes: []string{"add node new: rtx4090,ram=64GB,nic=10gbps"}})
	second, err := planner.ParseReport(res.Second.Report)
	if err != nil || len(r.WhatIf) != 2 || len(second.WhatIf) != 2 || r.WhatIf[1].Delta >= 0 || second.WhatIf[1].Delta >= 0 {
		t.Errorf("changes: %+v and %+v, %v", r.WhatIf, second, err)
	}
	if res, _ := plan(&pb.PlanOptions{Chart: true}); !bytes.HasPrefix(res.Chart, []byte("<svg")) {
		t.Errorf("chart %.40q", res.Chart)
	}

	for want, o := range map[string]*pb.PlanOptions{
		"max nodes is -1": {MaxNodes: -1}, "steps is -1": {Steps: -1}, "stored dtype": {Stored: "fp9"}, `did you mean "nic"`: {Changes: []string{"nick a=1gbps"}},
	} {
		_, err := co.Plan(op, &pb.PlanRequest{Spec: videoSpec("", "h", "l"), Options: o})
		if status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}
