// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/model/families/foreigntest"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// A model that lies on a node and does not run is refused by its name, not as one that
// is not there.
func TestForeignModels(t *testing.T) { simulate(t, testForeignModels) }

func testForeignModels(t *testing.T) {
	models := t.TempDir()
	if err := foreigntest.Write(models); err != nil {
		t.Fatal(err)
	}
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	cfg := testConfig(t.TempDir())
	cfg.Models.Dirs = append(cfg.Models.Dirs, models)
	startAgentWith(t, "a", token(t, conn), cfg)
	control := pb.NewControlClient(conn)
	for file, title := range foreigntest.Titles() {
		spec := &pb.DeploymentSpec{Name: "d", Model: file, Workload: &pb.Workload{Dims: demoDims}}
		_, planned := control.Plan(t.Context(), &pb.PlanRequest{Spec: spec})
		_, deployed := control.Deploy(t.Context(), &pb.DeployRequest{Spec: spec})
		for what, err := range map[string]error{"plan": planned, "deploy": deployed} {
			if status.Code(err) != codes.Unimplemented || !strings.Contains(status.Convert(err).Message(), "this is "+title+";") {
				t.Errorf("%s %s: %v, want this is %s", what, file, err, title)
			}
		}
	}
}
