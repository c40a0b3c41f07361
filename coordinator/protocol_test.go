// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Protocol 1 is that of 1a1024b5d. The plan is that of a leader which speaks the node's protocol.
func TestNodeOfAnotherProtocolIsNamedAndGetsNoWork(t *testing.T) {
	for version, fix := range map[uint32]string{
		1:                    "upgrade distorch on attic to the release of the coordinator",
		2:                    "upgrade distorch on attic to the release of the coordinator",
		protocol.Version + 1: "upgrade distorch on the coordinator to the release of attic",
	} {
		entry := store.Entry[*pb.NodeRecord]{Value: &pb.NodeRecord{Id: "n", Name: "attic", Incarnation: "1", ProtocolMin: version, ProtocolMax: version}}
		found := problems.List(problems.Node{Record: entry.Value}, time.Now())
		if len(found) != 1 || found[0].Mend != fix || problems.Condition(entry.Value, found) != problems.OtherProtocol {
			t.Errorf("protocol %d has the problems %v", version, found)
		}
		if p := convert.NodeFromProto("n", entry, nil).Pause; p == nil || !p.IsForUpgrade {
			t.Errorf("protocol %d may get work: %+v", version, p)
		}
		st := &store.State{Nodes: map[string]store.Entry[*pb.NodeRecord]{"n": entry}}
		plan := &pb.Plan{Deployment: "d", Stages: []*pb.Stage{{Node: "n", Incarnation: "1"}}}
		if p := readiness.AwaitingUpgrade(st, plan); len(p.Stages) > 0 || !p.Paused || !strings.HasSuffix(p.Infeasible, fix) {
			t.Errorf("a plan on protocol %d: %v", version, p)
		}
		if entry.Value.ProtocolMax = protocol.Version; readiness.AwaitingUpgrade(st, plan) != plan {
			t.Error("a plan on this protocol waits")
		}
	}
}
