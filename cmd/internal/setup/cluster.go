// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/cmd/internal/pairing"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/address"
	"github.com/distorch/distorch/transport/identity"
)

// The node pack's client token. Its lifetime is the longest that a coordinator allows.
const (
	clientName = "comfyui-setup"
	clientTTL  = 10 * 365 * 24 * time.Hour
)

// connect dials this PC's coordinator as the operator.
func (s *localSystem) connect(ctx context.Context) (*client.Conn, error) {
	coordinator := hostport.Loopback(s.findListenAddress(advertise.CoordinatorListen))
	return client.Connect(ctx, client.Config{DataDir: s.Config.DataDir, Address: coordinator, Timeout: s.Config.Client.Timeout})
}

func (s *localSystem) invite(ctx context.Context, user pairing.Callbacks) (string, error) {
	conn, err := s.connect(ctx)
	if err != nil {
		return "", errCoordinatorLost
	}
	defer conn.Close()
	name, err := pairing.Invite(ctx, conn.Pairing, user)
	if status.Code(err) == codes.Unavailable {
		return "", errCoordinatorLost
	}
	return name, err
}

func (s *localSystem) removePC(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, s.Config.Client.Timeout)
	defer cancel()
	conn, err := s.connect(ctx)
	if err == nil {
		defer conn.Close()
		_, err = conn.Control.RemoveNode(ctx, &pb.RemoveNodeRequest{Name: name})
	}
	if err != nil && status.Code(err) != codes.NotFound {
		return fmt.Errorf("cannot remove %s: %s", name, status.Convert(err).Message())
	}
	return nil
}

// discover omits this PC's own invitation. It returns nothing without multicast, and the user types an address.
func (s *localSystem) discover(ctx context.Context) (found []flow.Inviter) {
	all, searchErr := pairing.Discover(ctx)
	machine, err := address.This()
	if err := cmp.Or(searchErr, err); err != nil {
		s.Log.Debug("cannot search for other machines", "error", err)
	}
	for _, pc := range all {
		if a, err := netip.ParseAddrPort(pc.Address); err == nil && !slices.Contains(machine.Numbers(), a.Addr()) {
			found = append(found, flow.Inviter{Name: pc.Name, Address: pc.Address})
		}
	}
	return found
}

func (s *localSystem) ensureConnection(ctx context.Context, line string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, s.Config.Client.Timeout)
	defer cancel()
	conn, err := s.connect(ctx)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	tokens, err := conn.Control.ListTokens(ctx, &pb.ListTokensRequest{})
	if err != nil {
		return "", err
	}
	isListed := false
	for _, c := range tokens.Clients {
		isListed = isListed || c.Name == clientName && !c.Suspended && c.ExpiresUnix > time.Now().Unix()
	}
	connection, err := identity.ParseConnection(line)
	if err != nil || !isListed {
		if connection, err = replaceToken(ctx, conn.Control); err != nil {
			return "", err
		}
	}
	connection.Addresses = []string{conn.Address}
	return connection.Text()
}

func replaceToken(ctx context.Context, control pb.ControlClient) (identity.Connection, error) {
	if _, err := control.RevokeToken(ctx, &pb.RevokeTokenRequest{Client: clientName}); err != nil && status.Code(err) != codes.NotFound {
		return identity.Connection{}, err
	}
	created, err := control.CreateToken(ctx, &pb.CreateTokenRequest{Client: clientName, Ttl: durationpb.New(clientTTL)})
	if err != nil {
		return identity.Connection{}, err
	}
	return identity.ParseConnection(created.Token)
}

func (s *localSystem) observe(ctx context.Context, role flow.Role) flow.Cluster {
	list, self, err := s.listNodes(ctx, role)
	if err != nil {
		s.Log.Debug("cannot list the nodes", "error", err)
		return flow.Cluster{}
	}
	return summariseCluster(list, self, s.childPID.Load())
}

// listNodes returns the cluster's nodes, and the name of this PC's node. A second PC reads etcd, because it
// has no operator's identity.
func (s *localSystem) listNodes(ctx context.Context, role flow.Role) (list *pb.ListNodesResponse, self string, _ error) {
	ctx, cancel := context.WithTimeout(ctx, s.Config.Client.Timeout)
	defer cancel()
	dir, err := identity.OpenDir(s.Config.DataDir)
	if err != nil {
		return nil, "", err
	}
	creds, err := dir.Load(identity.SlotNode)
	if err != nil {
		return nil, "", err
	}
	if role == flow.Second {
		list, err = readNodeRecords(ctx, dir, creds)
		return list, creds.Self().Name, err
	}
	conn, err := s.connect(ctx)
	if err != nil {
		return nil, "", err
	}
	defer conn.Close()
	list, err = conn.Control.ListNodes(ctx, &pb.ListNodesRequest{Signs: true})
	return list, creds.Self().Name, err
}

// openStore opens the cluster's state with a node's identity.
func openStore(ctx context.Context, dir identity.Dir, creds *identity.Credentials) (*store.Store, error) {
	cluster, err := dir.Cluster()
	if err != nil {
		return nil, err
	}
	return store.Open(ctx, store.Config{Endpoints: cluster.Etcd, TLS: creds.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}})})
}

func readNodeRecords(ctx context.Context, dir identity.Dir, creds *identity.Credentials) (*pb.ListNodesResponse, error) {
	st, err := openStore(ctx, dir, creds)
	if err != nil {
		return nil, err
	}
	defer st.Close()
	records, err := store.List(ctx, st, store.Nodes())
	list := &pb.ListNodesResponse{}
	for _, e := range records.Entries {
		list.Nodes = append(list.Nodes, &pb.NodeStatus{Record: e.Value, Problems: problems.List(problems.Node{Record: e.Value}, time.Now())})
	}
	return list, err
}

// summariseCluster ignores a record of this PC with another process id, which a killed child has left.
func summariseCluster(list *pb.ListNodesResponse, self string, pid int64) flow.Cluster {
	cluster := flow.Cluster{IsReachable: true}
	for _, n := range list.Nodes {
		if node := summariseNode(n); node.Name != self {
			cluster.Others = append(cluster.Others, node)
		} else if n.Record.Pid == pid {
			cluster.Self = &node
		}
	}
	for _, n := range list.Absent {
		if n.Name != self {
			cluster.Others = append(cluster.Others, flow.Node{Name: n.Name, IsAbsent: true})
		}
	}
	return cluster
}

func summariseNode(n *pb.NodeStatus) flow.Node {
	r := n.GetRecord()
	condition := problems.Condition(r, n.Problems)
	node := flow.Node{Name: r.GetName(), Version: r.GetVersion(), CannotHelp: condition != "" && condition != problems.Paused}
	// The record of a PC that is off stays until its lease expires.
	node.IsAbsent = n.GetSigns().GetHeartbeat() == "silent" && !node.CannotHelp
	if problems.CompareProtocol(r) == nil { // Otherwise the fix is an upgrade.
		node.LacksComfyUI = !r.GetDirectJobs().GetHasCommand()
		node.RefusesJobs = !slices.Contains(r.GetDirectJobs().GetClients(), clientName)
	}
	if p := r.GetPause(); p != nil {
		node.IsPaused = true
		node.IsPausedForGame = p.Cause == pausefile.CauseGPUBusy
		if p.Cause != pausefile.CauseOwner {
			node.AutoPause = cmp.Or(p.Detail, "another program uses its GPU")
		}
	}
	for _, d := range r.GetDevices() {
		if d.Kind != "" && d.Kind != "cpu" {
			node.GPUs = append(node.GPUs, cmp.Or(d.Model, d.Name))
		}
	}
	severities := map[pb.Finding_Severity]string{pb.Finding_WARNING: screen.Warning, pb.Finding_BROKEN: screen.Error}
	for _, f := range n.Problems {
		if problems.IsAboutProtocol(f) {
			node.HasOtherProtocol = true
			what := node.Name + " has distorch " + node.Version + ", which does not work with the version on the other PC."
			node.Problems = append(node.Problems, screen.Problem{Severity: screen.Error, What: what, Fix: flow.UpdateFix})
		} else if severity, ok := severities[f.Severity]; ok {
			node.HasFullGPU = node.HasFullGPU || f.Check == problems.CheckFullGPU
			node.HasClosedPort = node.HasClosedPort || f.Check == problems.CheckPort
			node.Problems = append(node.Problems, screen.Problem{Severity: severity, What: f.Text, Fix: adaptFix(f.Check, f.Mend)})
		}
	}
	return node
}
