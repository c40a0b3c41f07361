// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/history"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// The history names the failed machine, whatever the words of the leader's reason are.
func TestHistoryOfRewordedFailover(t *testing.T) { simulate(t, testHistoryOfRewordedFailover) }

func testHistoryOfRewordedFailover(t *testing.T) {
	c := newCluster(t)
	put(c, store.ModelKey("m1"), modelRecord("m1", "tiny.safetensors", tiny, tensor.F32))
	c.join("m1", map[string]float64{"a": 4e9, "b": 4e9})
	co, failovers := c.new("one:1"), make(chan event.PlanChanged, 1)
	co.leader.writer.events = func(e event.Event) {
		if p, ok := e.(event.PlanChanged); ok && p.Epoch == 2 {
			failovers <- p
		}
	}
	c.start(co)
	<-co.Loaded()
	if _, err := co.Deploy(c.as(identity.RoleOperator), &pb.DeployRequest{Spec: spec("demo", "m1")}); err != nil {
		t.Fatal(err)
	}
	failed := c.until("a plan", planned("demo", 1)).Plans["demo"].Value.Stages[0]
	co.Blame(endpoint.Blame{Node: failed.Node, Incarnation: failed.Incarnation, Why: "connection refused", Silent: true})
	failover := <-failovers
	failover.Why = "other words"
	fields, err := json.Marshal(failover)
	if err != nil {
		t.Fatal(err)
	}
	log := history.New()
	log.Add([]*pb.EventRecord{{UnixNanos: time.Now().UnixNano(), Incarnation: "c", Sequence: 1, Kind: failover.Kind(), Fields: fields}})
	if e := log.Entries()[0]; e.Machine != failed.NodeName || e.Cause != "Machine "+failed.NodeName+" stopped answering." {
		t.Errorf("machine %q, cause %q", e.Machine, e.Cause)
	}
}
