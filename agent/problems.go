// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/examine"
	"github.com/distorch/distorch/agent/internal/reachability"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/address"
	"github.com/distorch/distorch/transport/identity"
)

// The intervals between connection tests, without and with a known problem.
const (
	portTestInterval   = time.Minute
	portRetestInterval = 5 * time.Second
)

func isPortProblem(f *pb.Finding) bool { return f.GetCheck() == problems.CheckPort }

func isOutboundProblem(f *pb.Finding) bool { return isPortProblem(f) && !problems.IsUnreachable(f) }

// reportReady tests the reverse connection of a node that has just registered, and reports its start.
func (a *Agent) reportReady(ctx context.Context) {
	for _, f := range a.announced.Load().GetProblems() {
		a.logProblem(f)
	}
	a.testProtocol(ctx)
	a.testInbound(ctx)
	if ctx.Err() != nil {
		return
	}
	r := a.announced.Load()
	if a.cfg.NotReady != nil && problems.Condition(r, problems.List(problems.Node{Record: r}, time.Now())) != "" {
		a.cfg.NotReady()
	}
	if a.cfg.Ready != nil {
		a.cfg.Ready(a.Address())
	}
}

// watchPorts reports the node's start, and repeats the connection tests until ctx ends. In a large
// cluster it dials the peers again only after a failure, because that lists all nodes.
func (a *Agent) watchPorts(ctx context.Context) error {
	a.reportReady(ctx)
	a.logFirewall(ctx)
	has := func(kind func(*pb.Finding) bool) bool {
		return slices.ContainsFunc(a.announced.Load().GetProblems(), kind)
	}
	for peers := 0; ; {
		if peers <= maxPeers || has(isOutboundProblem) {
			peers = a.testOutbound(ctx)
		}
		interval := portTestInterval
		if has(isPortProblem) || has(problems.IsAboutProtocol) {
			interval = portRetestInterval
		}
		if !backoff.Sleep(ctx, interval) {
			return nil
		}
		if has(problems.IsAboutProtocol) {
			a.testProtocol(ctx)
		}
		a.testInbound(ctx)
	}
}

// testProtocol records whether a coordinator speaks another protocol. Every view of the cluster shows that problem.
func (a *Agent) testProtocol(ctx context.Context) {
	if a.cfg.CompareProtocols == nil {
		return
	}
	mismatch, err := a.cfg.CompareProtocols(ctx)
	if err != nil {
		a.log.Debug("cannot ask the coordinators for their protocol", "error", err)
		return
	}
	var found []diagnose.Finding
	if mismatch != nil {
		f := problems.ProtocolMismatch(mismatch)
		found = append(found, diagnose.Finding{Severity: diagnose.Broken, Check: f.Check, Text: f.Text, Mend: f.Mend})
	}
	a.replaceProblems(ctx, a.Address(), problems.IsAboutProtocol, found)
}

// logFirewall logs the rules that keep other PCs out. On the first PC, no peer can test them yet.
func (a *Agent) logFirewall(ctx context.Context) {
	if host, _, err := net.SplitHostPort(a.Address()); err != nil || address.Local(host) {
		return
	}
	for _, f := range diagnose.Firewall(examine.Firewall(ctx), a.Address()) {
		if f.Severity == diagnose.Warning {
			a.log.Warn("the firewall keeps other PCs out", "network", f.Subject, "cause", f.Text, "fix", f.Mend)
		}
	}
}

func (a *Agent) logProblem(f *pb.Finding) {
	a.log.Warn("a problem limits the use of this node", "cause", f.GetText(), "fix", f.GetMend())
}

// dialNode opens and closes a new connection to the agent with an id.
func (a *Agent) dialNode(ctx context.Context, addr, id string) error {
	conn, err := a.cfg.Credentials.Dial(ctx, addr, identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleAgent}, ID: id})
	if err != nil {
		return err
	}
	return conn.Close()
}

// listensAt reports whether a listener is known to cover an advertised address without a forwarded port.
func listensAt(listen, advertised string) bool {
	at, err := netip.ParseAddrPort(advertised)
	port := fmt.Sprint(":", at.Port())
	if err != nil || !slices.Contains([]string{port, "0.0.0.0" + port, "[::]" + port}, listen) {
		return listen == advertised
	}
	machine, err := address.This()
	return err == nil && slices.Contains(machine.Numbers(), at.Addr())
}

func (a *Agent) portTester() reachability.Tester {
	return reachability.Tester{Self: a.announced.Load(), IsListening: listensAt(a.cfg.Listen, a.Address()), Probe: a.cfg.ProbeNode, Dial: a.dialNode}
}

// testInbound records whether the coordinator can connect to this node.
func (a *Agent) testInbound(ctx context.Context) {
	if a.cfg.ProbeNode == nil {
		return
	}
	tester := a.portTester()
	found, err := tester.Inbound(ctx)
	if err != nil {
		a.log.Debug("cannot test the connection from the coordinator", "error", err)
		return
	}
	a.replaceProblems(ctx, tester.Self.GetAddress(), problems.IsUnreachable, found)
}

// testOutbound records which of its chosen peers this node cannot connect to. It returns the
// number of all peers, or 0 if that is unknown.
func (a *Agent) testOutbound(ctx context.Context) int {
	if a.cfg.ProbeNode == nil {
		return 0
	}
	peers, err := a.otherNodes(ctx)
	if err != nil {
		return 0
	}
	tester := a.portTester()
	a.replaceProblems(ctx, tester.Self.GetAddress(), isOutboundProblem, tester.Outbound(ctx, choosePeers(peers, a.ID())))
	return len(peers)
}

// replaceProblems replaces the record's problems of one kind, unless the node has left the tested address
// meanwhile. It writes and logs only changes.
func (a *Agent) replaceProblems(ctx context.Context, tested string, isKind func(*pb.Finding) bool, found []diagnose.Finding) {
	if ctx.Err() != nil {
		return
	}
	a.publish(ctx, func(r *pb.NodeRecord) {
		if r.Address != tested {
			return
		}
		r.Problems = slices.DeleteFunc(r.Problems, func(old *pb.Finding) bool {
			i := slices.IndexFunc(found, func(f diagnose.Finding) bool { return proto.Equal(findingToProto(f), old) })
			if i >= 0 {
				found = slices.Delete(found, i, i+1)
			}
			return i < 0 && isKind(old)
		})
		for _, f := range found {
			r.Problems = append(r.Problems, findingToProto(f))
			a.logProblem(findingToProto(f))
		}
	})
}

// addProblems adds this node's problems to a diagnosis. With withPeers it also adds those of the first
// maxPeers peers, so that a PC without the operator's key sees them.
func (a *Agent) addProblems(ctx context.Context, out *pb.DiagnoseResponse, peers []*pb.NodeRecord, withPeers bool) {
	self := a.announced.Load()
	nodes := append([]*pb.NodeRecord{self}, peers...)
	byID := map[string]*pb.NodeRecord{}
	for _, r := range nodes {
		byID[r.GetId()] = r
	}
	for _, r := range nodes[:min(len(nodes), 1+maxPeers)] {
		n := problems.Node{Record: r, Peer: func(id string) *pb.NodeRecord { return byID[id] }}
		if len(peers) > 0 { // otherwise etcd may be unavailable
			if e, err := store.Get(ctx, a.cfg.Store, store.LinkKey(r.GetId())); err == nil {
				n.Link = e.Value
			}
		}
		for _, p := range problems.List(n, time.Now()) {
			failedDial := slices.IndexFunc(out.Findings, func(f *pb.Finding) bool {
				return f.Severity == pb.Finding_BROKEN && isPortProblem(f) && f.Subject == diagnose.DialSubject(self.GetName(), p.Subject)
			})
			switch {
			case failedDial >= 0:
				out.Findings[failedDial].Text, out.Findings[failedDial].Mend = p.Text, p.Mend
			case problems.IsAboutProtocol(p) && (r != self || !withPeers): // An operator gets it from the coordinator.
			case r == self && p.Check != problems.CheckGPU: // its GPUs have just been examined
				out.Findings = append(out.Findings, &pb.Finding{Severity: p.Severity, Check: p.Check, Text: p.Text, Mend: p.Mend})
			case r != self && withPeers:
				out.Findings = append(out.Findings, &pb.Finding{Severity: min(p.Severity, pb.Finding_WARNING), Check: problems.CheckNode, Text: p.Text, Mend: p.Mend})
			}
		}
	}
}
