// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/distorch/distorch/coordinator/internal/history"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/records"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// maxTokenTTL is the longest lifetime of a join token.
const maxTokenTTL = 30 * 24 * time.Hour

// requireOperatorOrClient refuses every caller except an operator and a client that the HTTPS
// endpoint has admitted.
func requireOperatorOrClient(ctx context.Context) error {
	if _, ok := Client(ctx); ok {
		return nil
	}
	return requireOperator(ctx)
}

// requireOperator refuses every caller except an operator.
func requireOperator(ctx context.Context) error {
	if name, ok := Client(ctx); ok {
		return fmt.Errorf("client %s: %w: this call requires an operator's certificate", name, errForbidden)
	}
	if ctx.Value(operatorKey{}) != nil {
		return nil
	}
	p, err := identity.PeerFromContext(ctx)
	if err != nil {
		return err
	}
	if p.Role != identity.RoleOperator {
		return fmt.Errorf("%s: %w: this call requires an operator's certificate", p, errForbidden)
	}
	return nil
}

// NoteHeader is the gRPC header that carries a warning together with a successful response.
const NoteHeader = "distorch-note"

// read authorises the caller and returns the state by a linearizable read. Without a quorum it
// returns the last known state and adds a note to the response.
func (c *Coordinator) read(ctx context.Context) (*store.State, error) {
	if err := requireOperatorOrClient(ctx); err != nil {
		return nil, toStatus(err)
	}
	st, err := c.cfg.Store.ReadState(ctx)
	if _, lost := errors.AsType[*store.LostError](err); lost && c.state.Latest() != nil {
		_ = grpc.SetHeader(ctx, metadata.Pairs(NoteHeader, err.Error())) //nolint:errcheck // HTTPS has none
		return c.state.Latest(), nil
	}
	return st, toStatus(err)
}

// Version returns the coordinator's version and protocol range.
func (c *Coordinator) Version(ctx context.Context, _ *pb.VersionRequest) (*pb.VersionResponse, error) {
	if err := requireOperatorOrClient(ctx); err != nil {
		return nil, toStatus(err)
	}
	return &pb.VersionResponse{
		Version: c.cfg.Version, ProtocolMin: c.cfg.ProtocolMin, ProtocolMax: c.cfg.ProtocolMax, Cluster: c.cfg.Credentials.Self().Cluster,
	}, nil
}

// CreateToken makes a join token, for 24 h unless the request says otherwise,
// or the token of a client of the HTTPS endpoint, for a year.
func (c *Coordinator) CreateToken(ctx context.Context, req *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error) {
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	if req.GetClient() != "" {
		made, err := c.createClient(ctx, req)
		return made, toStatus(err)
	}
	ttl := identity.DefaultTokenTTL
	if req.GetTtl() != nil {
		ttl = req.GetTtl().AsDuration()
	}
	if ttl < time.Second || ttl > maxTokenTTL {
		return nil, toStatus(invalid("token lifetime (--ttl) is out of range: use 1s to %.0fd", maxTokenTTL.Hours()/24))
	}
	token, err := c.cfg.Credentials.NewToken(c.cfg.Addresses())
	if err != nil {
		return nil, toStatus(fmt.Errorf("create token: %w", err))
	}
	text, err := token.Text()
	if err != nil {
		return nil, toStatus(fmt.Errorf("create token: %w", err))
	}
	uses := max(1, int(req.GetUses()))
	if uses > store.MaxTokenUses {
		return nil, toStatus(invalid("a token for %d machines: at most %d", uses, store.MaxTokenUses))
	}
	create, role := c.cfg.Store.CreateToken, "agent"
	if req.GetCoordinator() {
		create, role = c.cfg.Store.CreateCoordinatorToken, "coordinator"
	}
	if err := create(ctx, token.ID, token.SecretHash(), ttl, uses); err != nil {
		return nil, toStatus(err)
	}
	c.log.Info("token created", "token_id", token.ID, "ttl", ttl, "uses", uses, "coordinator", req.GetCoordinator())
	c.cfg.Events.Emit(history.TokenChanged{Role: role})
	return &pb.CreateTokenResponse{Token: text, Caution: c.cfg.Caution(true)}, nil
}

// ListNodes lists the registered nodes, sorted by name, and the absent ones.
func (c *Coordinator) ListNodes(ctx context.Context, req *pb.ListNodesRequest) (*pb.ListNodesResponse, error) {
	st, err := c.read(ctx)
	if err != nil {
		return nil, err
	}
	models, names := map[string][]string{}, modelfiles.Names(st)
	for of := range st.Holders {
		if !modelfiles.HasNoGraph(st.Models[of.Of].Value) {
			models[of.Node] = append(models[of.Node], cmp.Or(names[of.Of], of.Of))
		}
	}
	out, comfyUI := &pb.ListNodesResponse{Absent: records.Absent(st)}, clientMachine(st, "")
	for id, e := range st.Nodes {
		slices.Sort(models[id])
		out.Nodes = append(out.Nodes, &pb.NodeStatus{
			Record: e.Value, Link: st.Links[id].Value, Models: models[id], Cordoned: st.Cordons[id].Value != nil, Draining: records.IsDraining(st, id),
			RunsComfyui: comfyUI.Has(e.Value.GetName()),
		})
	}
	if req.GetSigns() {
		c.monitor.AddHealth(ctx, out.Nodes, c.cfg.Stats != nil)
	}
	slices.SortFunc(out.Nodes, func(a, b *pb.NodeStatus) int {
		return cmp.Or(cmp.Compare(a.Record.Name, b.Record.Name), cmp.Compare(a.Record.Id, b.Record.Id))
	})
	return out, nil
}

// MeasureLink has one node measure its link to another.
func (c *Coordinator) MeasureLink(ctx context.Context, req *pb.MeasureLinkRequest) (*pb.PeerLink, error) {
	st, err := c.read(ctx)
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
	link, err := c.agents.MeasureLink(ctx, ends[0].Address, ends[0].Id, ends[1].Id)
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
		return nil, &UnknownError{Kind: kindNode, Name: name, Nearest: nearest(name, records.NodeNames(st)), Advice: "its agent is not running, cannot reach the coordinator, or never joined; run `distorch doctor` on that machine"}
	}
	return found, nil
}

// Lend has a node leave memory of a device to other programs, or take it back.
func (c *Coordinator) Lend(ctx context.Context, req *pb.LendRequest) (*pb.LendResponse, error) {
	st, err := c.read(ctx)
	if err != nil {
		return nil, err
	}
	n, err := findNode(st, req.GetNode())
	if err != nil {
		return nil, toStatus(err)
	}
	out, err := c.agents.Lend(ctx, n.Address, n.Id, req)
	if out != nil {
		out.NodeId = n.Id
	}
	return out, agentError(err)
}

// Diagnose returns a node's diagnosis of its machine.
func (c *Coordinator) Diagnose(ctx context.Context, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
	st, err := c.read(ctx)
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
	out, err := c.agents.Diagnose(ctx, n.Address, n.Id, ask)
	if out != nil {
		out.NodeId = n.Id
	}
	return out, agentError(err)
}

// nodeID returns the id of the node with a name, registered or not, or "".
func nodeID(st *store.State, name string) string {
	id, _, _ := findMember(st, name) //nolint:errcheck // then it is empty
	return id
}

// RemoveNode takes a node's name and records away; its certificate is of no
// use afterwards. An agent may remove itself.
func (c *Coordinator) RemoveNode(ctx context.Context, req *pb.RemoveNodeRequest) (*pb.RemoveNodeResponse, error) {
	name := req.GetName()
	p, err := identity.PeerFromContext(ctx)
	if itself := err == nil && p.Role == identity.RoleAgent && p.Name == name; itself {
		return c.removeSelf(ctx, p)
	}
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	st, err := c.read(ctx)
	if err != nil {
		return nil, err
	}
	if err := identity.ValidName(name); err != nil {
		return nil, toStatus(invalid("node: %w", err))
	}
	err = c.cfg.Store.RemoveNode(ctx, name)
	if status := toStatus(err); isNotFound(status) {
		return nil, toStatus(&UnknownError{Kind: kindNode, Name: name, Nearest: nearest(name, records.NodeNames(st))})
	} else if err != nil {
		return nil, status
	}
	c.cfg.Events.Emit(event.NodeChanged{On: nodename.Of(name, nodeID(st, name)), Change: event.NodeRemoved})
	return &pb.RemoveNodeResponse{}, nil
}

// removeSelf removes an agent's own node, unless its name belongs to another key by now.
func (c *Coordinator) removeSelf(ctx context.Context, p identity.Peer) (*pb.RemoveNodeResponse, error) {
	if err := c.cfg.Store.RemoveNodeOf(ctx, p.Name, p.KeyHash); err != nil && !isNotFound(toStatus(err)) {
		return nil, toStatus(err)
	}
	c.cfg.Events.Emit(event.NodeChanged{On: nodename.Of(p.Name, p.ID), Change: event.NodeRemoved, Why: "at its own request"})
	return &pb.RemoveNodeResponse{}, nil
}
