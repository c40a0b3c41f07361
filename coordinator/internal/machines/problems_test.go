// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package machines

import (
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestMachinesThatCannotHelp(t *testing.T) {
	in := newInput("attic", "den", "shed")
	in.State.Nodes["attic"].Value.Problems = []*pb.Finding{{Severity: pb.Finding_BROKEN, Check: "port", Text: "attic is blocked", Mend: "on attic: distorch firewall allow"}}
	in.Samples["attic"] = Sample{Unresponsive: true}
	in.State.Nodes["shed"].Value.Pause = &pb.NodePause{Cause: "owner"}
	v := Build(in)
	if c := v.Cluster; !strings.HasPrefix(c.Headline, "1 of 3 machines is ready.") || len(c.Troubles) != 1 || c.Troubles[0].Fix != "On attic: `distorch firewall allow`." {
		t.Errorf("%+v", c)
	}
	if shed := v.Machines[2]; shed.State != Ready || shed.Condition != "paused" || len(shed.Problems) != 1 || shed.Problems[0].Subject != "owner" {
		t.Errorf("%+v", shed)
	}
}
