// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// After an uncordon, a deployment on full GPUs finishes its run and then returns to its former plan.
func TestReturnAfterRunOnFullGPUs(t *testing.T) { simulate(t, testReturnAfterRunOnFullGPUs) }

func testReturnAfterRunOnFullGPUs(t *testing.T) {
	c := startFullGPUs(t)
	c.cordon(t, &pb.CordonRequest{Node: "b", Drain: true})
	away := c.awaitPlan(t, 1, 1)

	ep := pb.NewEndpointClient(c.conn)
	run, err := ep.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "demo", Dims: demoDims})
	if err != nil {
		t.Fatal(err)
	}
	c.cordon(t, &pb.CordonRequest{Node: "b", Lift: true})
	s := await(t, c.conn, "a status with the open run", func(s *pb.DeploymentStatus) bool {
		return len(s.Stages) == 1 && s.Stages[0].OpenRuns == 1
	})
	if s.Plan.Epoch != away.Epoch || !strings.HasSuffix(s.Former.GetText(), "as soon as no image is in progress") {
		t.Errorf("during the run the epoch is %d after %d, and status says %q", s.Plan.Epoch, away.Epoch, s.Former.GetText())
	}
	if _, err := ep.EndRun(t.Context(), &pb.EndRunRequest{Run: run.Run}); err != nil {
		t.Fatal(err)
	}
	if back := c.awaitPlan(t, 2, 2); tiersOf(back) != tiersOf(c.first) || back.Former != nil {
		t.Errorf("it is on %s, and was on %s", tiersOf(back), tiersOf(c.first))
	}
}
