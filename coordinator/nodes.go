// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/machines"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/monitor"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// commitLimitTimeout is how long a list of nodes waits for an agent's commit limit.
const commitLimitTimeout = 500 * time.Millisecond

// nodeService lists and removes nodes, and passes calls on to their agents.
type nodeService struct {
	reader  *stateReader
	store   *store.Store
	agents  callbacks
	monitor *monitor.Monitor
	events  event.Sink
}

// listNodes implements [Coordinator.ListNodes].
func (s *nodeService) listNodes(ctx context.Context, req *pb.ListNodesRequest) (*pb.ListNodesResponse, error) {
	st, err := s.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	models, names := map[string][]string{}, modelfiles.Names(st)
	for of := range st.Holders {
		if !modelfiles.HasNoGraph(st.Models[of.Of].Value) {
			models[of.Node] = append(models[of.Node], cmp.Or(names[of.Of], of.Of))
		}
	}
	out, comfyUI := &pb.ListNodesResponse{Absent: clusterstate.Absent(st)}, clientMachine(st, "")
	for id, e := range st.Nodes {
		slices.Sort(models[id])
		out.Nodes = append(out.Nodes, &pb.NodeStatus{
			Record: withoutOwnUse(ctx, st, e.Value), Link: st.Links[id].Value, Models: models[id], Cordoned: st.Cordons[id].Value != nil, Draining: clusterstate.IsDraining(st, id),
			RunsComfyui: comfyUI.Has(e.Value.GetName()), Problems: machines.Problems(machines.Input{State: st, Now: time.Now()}, e.Value),
		})
	}
	if req.GetSigns() {
		s.monitor.AddHealth(ctx, out.Nodes, s.agents.canProbe())
	}
	if req.GetCommitLimit() {
		s.addCommitLimits(ctx, st, out.Nodes)
	}
	slices.SortFunc(out.Nodes, func(a, b *pb.NodeStatus) int {
		return cmp.Or(cmp.Compare(a.Record.Name, b.Record.Name), cmp.Compare(a.Record.Id, b.Record.Id))
	})
	return out, nil
}

// addCommitLimits asks the Windows agents on the calling client's machine for their commit limit.
// It changes too often to be stored in etcd.
func (s *nodeService) addCommitLimits(ctx context.Context, st *store.State, nodes []*pb.NodeStatus) {
	ctx, cancel := context.WithTimeout(ctx, commitLimitTimeout)
	defer cancel()
	own := clientMachine(st, clientOf(ctx))
	for _, n := range nodes {
		if r := n.GetRecord(); own.Has(r.GetName()) && strings.HasPrefix(r.GetPlatform(), "windows/") {
			res, _ := s.agents.Stats(ctx, r.GetAddress(), r.GetId(), &pb.StageStatsRequest{Usage: true}) // After an error, the limit is unknown.
			n.CommittableBytes = res.GetUsage().GetCommittableBytes()
		}
	}
}

// measureLink implements [Coordinator.MeasureLink].
func (s *nodeService) measureLink(ctx context.Context, req *pb.MeasureLinkRequest) (*pb.PeerLink, error) {
	st, err := s.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	var ends [2]*pb.NodeRecord
	for i, name := range []string{req.GetNode(), req.GetPeer()} {
		if ends[i], err = findNode(st, name); err != nil {
			return nil, toStatus(err)
		}
	}
	if ends[0].Id == ends[1].Id {
		return nil, toStatus(invalid("cannot measure the link of node %s to itself; name two different nodes", ends[0].Name))
	}
	link, err := s.agents.MeasureLink(ctx, ends[0].Address, ends[0].Id, ends[1].Id)
	return link, agentError(err)
}

// findNode returns the record of a registered node by name or id.
func findNode(st *store.State, name string) (*pb.NodeRecord, error) {
	var found *pb.NodeRecord
	for id, e := range st.Nodes {
		if id == name || e.Value.GetName() == name {
			found = e.Value
		}
	}
	if found == nil {
		if err := absentError(st, name); err != nil {
			return nil, err
		}
		return nil, &UnknownError{Kind: kindNode, Name: name, Nearest: nearest(name, clusterstate.NodeNames(st)), Advice: "its agent is not running, cannot reach the coordinator, or never joined; run `distorch doctor` on that machine"}
	}
	return found, nil
}

// lend implements [Coordinator.Lend].
func (s *nodeService) lend(ctx context.Context, req *pb.LendRequest) (*pb.LendResponse, error) {
	st, err := s.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	n, err := findNode(st, req.GetNode())
	if err != nil {
		return nil, toStatus(err)
	}
	out, err := s.agents.Lend(ctx, n.Address, n.Id, req)
	if out != nil {
		out.NodeId = n.Id
	}
	return out, agentError(err)
}

// diagnose implements [Coordinator.Diagnose].
func (s *nodeService) diagnose(ctx context.Context, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
	st, err := s.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	n, err := findNode(st, req.GetNode())
	if err != nil {
		return nil, toStatus(err)
	}
	ask := &pb.DiagnoseRequest{Node: n.Id}
	if req.GetReach() != "" {
		peer, err := findNode(st, req.GetReach())
		if err != nil {
			return nil, toStatus(err)
		}
		ask.Reach = peer.Id
	}
	out, err := s.agents.Diagnose(ctx, n.Address, n.Id, ask)
	if out != nil {
		out.NodeId = n.Id
	}
	return out, agentError(err)
}

// nodeID returns the id of the node with a name, registered or not, or "".
func nodeID(st *store.State, name string) string {
	id, _, _ := findMember(st, name) //nolint:errcheck // the id is empty after an error
	return id
}

// removeNode implements [Coordinator.RemoveNode].
func (s *nodeService) removeNode(ctx context.Context, req *pb.RemoveNodeRequest) (*pb.RemoveNodeResponse, error) {
	name := req.GetName()
	p, err := identity.PeerFromContext(ctx)
	if itself := err == nil && p.Role == identity.RoleAgent && p.Name == name; itself {
		return s.removeSelf(ctx, p)
	}
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	st, err := s.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	if err := identity.ValidName(name); err != nil {
		return nil, toStatus(invalid("node: %w", err))
	}
	err = s.store.RemoveNode(ctx, name)
	if status := toStatus(err); isNotFound(status) {
		return nil, toStatus(&UnknownError{Kind: kindNode, Name: name, Nearest: nearest(name, clusterstate.NodeNames(st))})
	} else if err != nil {
		return nil, status
	}
	s.events.Emit(event.NodeChanged{On: nodename.Of(name, nodeID(st, name)), Change: event.NodeRemoved})
	return &pb.RemoveNodeResponse{}, nil
}

// removeSelf removes an agent's own node, unless its name belongs to another key by now.
func (s *nodeService) removeSelf(ctx context.Context, p identity.Peer) (*pb.RemoveNodeResponse, error) {
	if err := s.store.RemoveNodeOf(ctx, p.Name, p.KeyHash); err != nil && !isNotFound(toStatus(err)) {
		return nil, toStatus(err)
	}
	s.events.Emit(event.NodeChanged{On: nodename.Of(p.Name, p.ID), Change: event.NodeRemoved, Why: "at its own request"})
	return &pb.RemoveNodeResponse{}, nil
}

// findMember finds a node by name or id, whether or not it is registered.
func findMember(st *store.State, name string) (id, known string, err error) {
	for n, e := range st.Names {
		if id, err := identity.NodeIDOf(e.Value.GetValue()); err == nil && (n == name || id == name) {
			return id, n, nil
		}
	}
	n, err := findNode(st, name)
	return n.GetId(), n.GetName(), err
}

func knownNode(st *store.State, ref string) error {
	if _, ok := st.Nodes[ref]; ok {
		return nil
	}
	names := clusterstate.NodeNames(st)
	if slices.Contains(names, ref) {
		return nil
	}
	if err := absentError(st, ref); err != nil {
		return err
	}
	return &UnknownError{Kind: kindNode, Name: ref, Nearest: nearest(ref, names), Advice: "no agent of that name has joined; see `distorch nodes`"}
}
