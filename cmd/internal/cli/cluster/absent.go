// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"time"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// States of a node.
const (
	nodeReady     = "ready"
	nodeMeasuring = "measuring" // its agent starts
	nodeMissing   = "missing"
	nodeCordoned  = "cordoned" // ready, but it gets no new stages
	nodeDraining  = "draining" // and what it has is moved away
)

func absentState(n *pb.AbsentNode) string {
	if n.GetMeasuring() {
		return nodeMeasuring
	}
	return nodeMissing
}

// newAbsentView is a node that is not there: it has neither devices nor models.
func newAbsentView(n *pb.AbsentNode) nodeView {
	v := nodeView{Name: n.GetName(), ID: n.GetId(), NodeName: n.GetName(), NodeID: n.GetId(), Address: n.GetAddress(), State: absentState(n), Devices: []deviceView{}, Models: []string{}}
	if n.GetSinceUnix() != 0 {
		v.Since = time.Unix(n.GetSinceUnix(), 0).UTC().Format(time.RFC3339)
	}
	return v
}

// absentRow is its line in the table of nodes.
func absentRow(n *pb.AbsentNode, now time.Time) []string {
	return []string{n.GetName(), n.GetAddress(), absentState(n) + cmdutil.Since(n.GetSinceUnix(), now), "", "", "", "", "", ""}
}
