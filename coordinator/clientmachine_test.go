// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func TestPlansUseTheMachineOfTheirClient(t *testing.T) { simulate(t, testClientMachine) }

func testClientMachine(t *testing.T) {
	c := newCluster(t)
	co := c.new("b:7801")
	put(c, store.ModelKey("m1"), modelRecord("m1", "flux.safetensors", tiny, tensor.F32))
	c.join("m1", map[string]float64{"a": 64e9, "b": 64e9})
	step := func(client string) float64 {
		t.Helper()
		out, err := co.Plan(OnBehalf(t.Context(), client), &pb.PlanRequest{Spec: spec("", "m1")})
		if err != nil {
			t.Fatal(err)
		}
		return out.GetPlan().GetForecast().GetStepSeconds()
	}
	unknown := step("studio")
	for _, report := range [][2]string{{"laptop", "a"}, {"studio", "b"}} {
		if err := co.SetClientMachine(OnBehalf(t.Context(), report[0]), report[1:]); err != nil {
			t.Fatal(err)
		}
	}
	if got := step("studio"); got >= unknown {
		t.Errorf("beside the coordinator a step takes %g s, and %g s over the network", got, unknown)
	}
	if got := step("laptop"); got != unknown {
		t.Errorf("through a coordinator on another machine a step takes %g s, want %g s", got, unknown)
	}
	nodes, err := co.ListNodes(AsOperator(t.Context()), &pb.ListNodesRequest{})
	if inventory := Inventory(nodes.GetNodes()).Nodes; err != nil || inventory[0].HasClient || !inventory[1].HasClient {
		t.Errorf("the inventory must name the machine of the last report, b: %v, %v", inventory, err)
	}
	if err := co.SetClientMachine(OnBehalf(t.Context(), "studio"), []string{"c"}); status.Code(err) != codes.NotFound {
		t.Errorf("a report of an unknown node: %v", err)
	}
}

func TestOnlyTheClientsWindowsNodeHasTheCommitLimit(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := newCluster(t)
		co, ctx := c.new("b:7801"), OnBehalf(t.Context(), "studio")
		co.cfg.Stats = func(context.Context, string, string, *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
			return &pb.StageStatsResponse{Usage: &pb.NodeUsage{CommittableBytes: 5 << 30}}, nil
		}
		for name, platform := range map[string]string{"attic": "windows/amd64", "den": "windows/amd64", "wsl": "linux/amd64"} {
			put(c, store.NodeKey(name), &pb.NodeRecord{Id: name, Name: name, Platform: platform})
		}
		if err := co.SetClientMachine(ctx, []string{"den", "wsl"}); err != nil {
			t.Fatal(err)
		}
		list, err := co.ListNodes(ctx, &pb.ListNodesRequest{CommitLimit: true})
		if err != nil || len(list.GetNodes()) != 3 {
			t.Fatal(list, err)
		}
		for i, want := range []uint64{0, 5 << 30, 0} {
			if n := list.Nodes[i]; n.CommittableBytes != want {
				t.Errorf("%s can commit %d bytes, want %d", n.Record.Name, n.CommittableBytes, want)
			}
		}
	})
}

func TestClientsComfyUIStaysRecorded(t *testing.T) {
	simulate(t, func(t *testing.T) {
		co, ctx := newCluster(t).new("b:7801"), OnBehalf(t.Context(), "studio")
		for _, report := range []*pb.ClientComfyUI{{Version: "0.49.0"}, {Version: "0.50.0"}, nil} {
			if err := co.SetClientDevices(ctx, nil, nil, report); err != nil {
				t.Fatal(err)
			}
		}
		err := co.SetClientDevices(ctx, nil, nil, &pb.ClientComfyUI{Version: strings.Repeat("9", maxComfyUIBytes)})
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("a report above the limit: %v", err)
		}
		e, err := store.Get(ctx, co.machines.store, store.ClientMachineKey("studio"))
		if got := e.Value.GetComfyui().GetVersion(); err != nil || got != "0.50.0" {
			t.Errorf("the record has the version %q: %v", got, err)
		}
	})
}
