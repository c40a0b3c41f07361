// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"errors"
	"fmt"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/placement"
	clusterfile "github.com/distorch/distorch/placement/cluster"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Inventory converts the result of ListNodes into a cluster file, in the same way as for a
// deployment's plan. It subtracts the memory that the deployments beside use.
func Inventory(nodes []*pb.NodeStatus, beside ...*pb.DeploymentStatus) clusterfile.Cluster {
	var c clusterfile.Cluster
	known, plans := map[string]bool{}, plansOf(beside)
	for _, n := range nodes {
		known[n.GetRecord().GetId()] = true
	}
	for _, n := range nodes {
		id := n.GetRecord().GetId()
		r := convert.NodeFromProto(id, store.Entry[*pb.NodeRecord]{Value: n.GetRecord()}, n.GetLink())
		one, used := representable(r.Inventory()), reconcile.Taken(id, plans...)
		one.HasClient = n.GetRunsComfyui()
		if one.RAM > 0 {
			one.RAM -= min(one.RAM, placement.Bytes(r.TakenOfRAM(plans...)))
			one.Lend = min(one.Lend, one.RAM)
		}
		for i := range one.Devices {
			d := &one.Devices[i]
			d.Allocatable = max(d.Reserve, d.Allocatable-placement.Bytes(used[d.ID]))
			if d.Kind == placement.KindCPU && one.RAM == 0 { // what it lends is of the same memory
				one.Lend = min(one.Lend, d.Allocatable)
			}
		}
		c.Nodes = append(c.Nodes, one)
		for _, p := range n.GetLink().GetPeers() {
			if known[p.GetNode()] && p.GetNode() != id && p.GetBytesPerSecond() >= 1 {
				c.Links = append(c.Links, placement.PeerLink{
					From: placement.NodeID(id), To: placement.NodeID(p.GetNode()),
					BytesPerSecond: p.GetBytesPerSecond(), Latency: p.GetRoundTrip().AsDuration().Seconds() / 2,
				})
			}
		}
	}
	return c
}

// WithRanks marks the nodes of an inventory that may form tensor-parallel groups, which a cluster
// file cannot express. The arguments excludes and asked are those of the deployment: its excluded
// nodes, and whether it asks for tensor parallelism.
func WithRanks(c *clusterfile.Cluster, nodes []*pb.NodeStatus, excludes []string, asked bool) {
	var able []*reconcile.Node
	for i, n := range nodes {
		r := convert.NodeFromProto(n.GetRecord().GetId(), store.Entry[*pb.NodeRecord]{Value: n.GetRecord()}, n.GetLink())
		if one := &c.Nodes[i]; one.Rejected.Kind == "" {
			one.Ranks, able = placement.RanksAny, append(able, &r)
		}
	}
	c.Groups = reconcile.Islands(able, excludes, asked)
}

// representable returns a node as a cluster file can hold it. A node with an invalid measurement is
// listed without devices and with the reason, so that it does not affect the others.
func representable(n placement.Node) placement.Node {
	_, err := clusterfile.Marshal(clusterfile.Cluster{Nodes: []placement.Node{n}})
	if err == nil {
		return n
	}
	why := err.Error()
	if e, ok := errors.AsType[*clusterfile.Error](err); ok && len(e.Problems) > 0 {
		why = e.Problems[0].Text
	}
	return placement.Node{
		ID: n.ID, Name: n.Name, HasModel: true,
		Rejected: placement.Reason{Kind: placement.ReasonRates, Detail: fmt.Sprintf("what it says of itself cannot be used: %s", why)},
	}
}

// Taken returns the bytes that deployments use of each device of a node. Memory that the models of
// a pair use in turn counts once.
func Taken(node string, all []*pb.DeploymentStatus) map[string]uint64 {
	return reconcile.Taken(node, plansOf(all)...)
}

func plansOf(all []*pb.DeploymentStatus) (plans []*reconcile.Plan) {
	for _, d := range all {
		p := convert.PlanFromProto(d.GetPlan().GetDeployment(), d.GetPlan())
		plans = append(plans, &p)
	}
	return plans
}
