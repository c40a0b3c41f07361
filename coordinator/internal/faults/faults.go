// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package faults finds the node and the step that keep a deployment from running, so that clients need not read
// messages. A lost or paused node is no fault, because waiting fixes it.
//
// The coordinator and its subsystems import it. It does no I/O.
package faults

import (
	"cmp"
	"maps"
	"regexp"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/internal/base/devicename"
	"github.com/distorch/distorch/internal/base/plaintext"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// The values of pb.NodeFault.Stage.
const (
	Copy    = "copy"    // the node lacks a file, and could not copy it
	Load    = "load"    // the node could not load its part
	Compute = "compute" // a forward raised an error
	Memory  = "memory"  // a forward ran out of memory
	Device  = "device"  // a GPU cannot be opened or is lost, or its worker process has ended
	RAM     = "ram"     // deployments on the other GPUs of the node use the RAM that it needs
	Plan    = "plan"    // no node has failed, and the model does not fit
)

// deploymentPrefix matches the parts of a message that only name the deployment.
var deploymentPrefix = regexp.MustCompile(`^(deployment \S+: |stage \d+ of \S+: )+`)

// New returns a fault whose cause is a node's message without the deployment's name.
func New(stage, node, message string) *pb.NodeFault {
	cause := deploymentPrefix.ReplaceAllString(message, "")
	return &pb.NodeFault{Stage: stage, Node: node, Cause: plaintext.Truncate(cause, maxCauseBytes, "…")}
}

const maxCauseBytes = 2 << 10

// OfDeployment returns why a deployment has failed or has no plan, or nil.
func OfDeployment(st *store.State, d *pb.DeploymentStatus) *pb.NodeFault {
	p := d.GetPlan()
	if d.GetReady() || p.GetDeploymentId() != d.GetSpec().GetId() || p.GetGeneration() != d.GetSpec().GetGeneration() {
		return nil
	}
	if len(p.GetStages()) == 0 {
		return OfRefusal(st, d.GetSpec(), p)
	}
	for _, s := range store.Seats(p) {
		o := clusterstate.Observation(st, p, s)
		if o.GetState() == pb.Observed_FAILED && !s.GetOnDemand() && !clusterstate.IsPaused(st, s.GetNode()) {
			return ofReport(st.Nodes[s.GetNode()].Value, s.GetNodeName(), o)
		}
	}
	return nil
}

// ofReport classifies the failure that an agent has reported. n is nil if the node has left.
func ofReport(n *pb.NodeRecord, name string, o *pb.Observed) *pb.NodeFault {
	if _, isCopy := store.CopiedID(o.GetFile()); isCopy {
		return New(Copy, name, o.GetMessage())
	}
	for _, lost := range n.GetLost() {
		if lost.GetName() == o.GetDevice() {
			return New(Device, name, lost.GetReason())
		}
	}
	return New(Load, name, o.GetMessage())
}

// OfRefusal returns why a plan has no stages, or nil. A failure precedes a lack of memory, which it may have caused.
func OfRefusal(st *store.State, spec *pb.DeploymentSpec, p *pb.Plan) *pb.NodeFault {
	if p.GetInfeasible() == "" || p.GetEviction() != nil || p.GetPaused() || p.GetPlannerFailed() {
		return nil
	}
	if f := OfSharedRAM(p); f != nil {
		return f
	}
	nodes := listCandidates(st, spec)
	if len(nodes) == 0 || hasLostNode(st, p, nodes) {
		return nil
	}
	files := convert.SpecFiles(st, spec)
	for _, n := range nodes {
		if f := cmp.Or(findFailedCopy(st, n, files), findLostDevice(n, spec), findFailedLoad(p, n)); f != nil {
			return f
		}
	}
	name := ""
	if len(nodes) == 1 {
		name = nodes[0].GetName()
	}
	if !slices.ContainsFunc(nodes, func(n *pb.NodeRecord) bool { return canGetFiles(st, n, files) }) {
		return New(Copy, name, p.GetInfeasible())
	}
	return New(Plan, name, p.GetInfeasible())
}

// OfSharedRAM returns the fault of a plan that was refused because a node's other GPUs use its RAM, or nil.
func OfSharedRAM(p *pb.Plan) *pb.NodeFault {
	if p.GetLacksRam() == "" {
		return nil
	}
	node, device := devicename.Split(p.GetLacksRam())
	f := New(RAM, node, p.GetInfeasible())
	f.Device = device
	return f
}

// listCandidates returns the nodes that a deployment may use, by id.
func listCandidates(st *store.State, spec *pb.DeploymentSpec) (nodes []*pb.NodeRecord) {
	for _, id := range slices.Sorted(maps.Keys(st.Nodes)) {
		n := st.Nodes[id].Value
		isExcluded := slices.Contains(spec.GetExcludes(), id) || slices.Contains(spec.GetExcludes(), n.GetName())
		if !isExcluded && !clusterstate.TakesNoWork(n) && st.Cordons[id].Value == nil {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// hasLostNode reports whether a node of the previous plan has left, or one of nodes is unreachable.
func hasLostNode(st *store.State, p *pb.Plan, nodes []*pb.NodeRecord) bool {
	hasLeft := func(b *pb.BarredNode) bool { return st.Nodes[b.GetNode()].Value == nil }
	isUnreachable := func(n *pb.NodeRecord) bool {
		return n.GetStopping() || quarantine.OfNode(st, n.GetId(), n.GetIncarnation()) != nil
	}
	return slices.ContainsFunc(p.GetBarred(), hasLeft) || slices.ContainsFunc(nodes, isUnreachable)
}

func findFailedCopy(st *store.State, n *pb.NodeRecord, files []string) *pb.NodeFault {
	for _, id := range files {
		key := health.Key{Node: n.GetId(), Subject: id}
		if !hasFile(st, n.GetId(), id) && quarantine.InForce(st, key) {
			return New(Copy, n.GetName(), quarantine.Entry(st, key).Value.GetWhy())
		}
	}
	return nil
}

// findLostDevice also finds a GPU that the agent could never open, if the node has no other. It ignores
// the GPUs that the deployment excludes, such as one that ComfyUI has filled.
func findLostDevice(n *pb.NodeRecord, spec *pb.DeploymentSpec) *pb.NodeFault {
	for _, lost := range n.GetLost() {
		isExcluded := devicename.List(spec.GetExcludes()).Covers(n.GetId(), n.GetName(), lost.GetName())
		if !isExcluded && lost.GetOtherUse() == "" {
			return New(Device, n.GetName(), lost.GetReason())
		}
	}
	gpus := n.GetSeenDevices()
	usesGPU := slices.ContainsFunc(gpus, func(g *pb.SeenDevice) bool { return g.GetUsedAs() != "" })
	if i := slices.IndexFunc(gpus, (*pb.SeenDevice).GetBlocked); i >= 0 && !usesGPU {
		return New(Device, n.GetName(), gpus[i].GetReason())
	}
	return nil
}

func findFailedLoad(p *pb.Plan, n *pb.NodeRecord) *pb.NodeFault {
	for _, b := range p.GetBarred() {
		if b.GetNode() == n.GetId() && b.GetFailed() {
			return New(Load, n.GetName(), b.GetMessage())
		}
	}
	return nil
}

// canGetFiles reports whether a node has each file, or can download it. A source must have hashed its file.
func canGetFiles(st *store.State, n *pb.NodeRecord, files []string) bool {
	for _, id := range files {
		hasSource := false
		for node := range st.Nodes {
			hasSource = hasSource || st.Holders[store.NodeOf{Of: id, Node: node}].Value.GetSums() != ""
		}
		if !hasFile(st, n.GetId(), id) && !hasSource {
			return false
		}
	}
	return true
}

func hasFile(st *store.State, node, file string) bool {
	return st.Holders[store.NodeOf{Of: file, Node: node}].Value != nil
}
