// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package reachability tests a node's connections in both directions. The coordinator dials the node,
// and the node dials its peers. Only package agent imports it.
package reachability

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/examine"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// attempts is the number of consecutive failures that make a problem, because Wi-Fi can stall once.
	attempts    = 3
	dialTimeout = 2 * time.Second
)

// ErrInconclusive means that a test has shown neither a problem nor its absence.
var ErrInconclusive = errors.New("the connection test was inconclusive")

// Tester tests the connections of one node.
type Tester struct {
	Self *pb.NodeRecord
	// IsListening is true if the agent is known to listen at its address. Otherwise it dials itself.
	IsListening bool
	// Probe has a coordinator dial the node with an id.
	Probe func(ctx context.Context, id string) (*pb.ProbeNodeResponse, error)
	// Dial opens and closes a connection to a node.
	Dial func(ctx context.Context, address, id string) error
}

func peerOf(r *pb.NodeRecord) diagnose.Peer {
	return diagnose.Peer{Name: r.GetName(), Address: r.GetAddress(), System: diagnose.SystemOf(r.GetSystem(), r.GetPlatform())}
}

func (t Tester) dial(ctx context.Context, r *pb.NodeRecord) error {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	return t.Dial(ctx, r.GetAddress(), r.GetId())
}

// Inbound returns a finding if the coordinator cannot connect to this node. An error means that there
// is no evidence, as with a coordinator that is down.
func (t Tester) Inbound(ctx context.Context) (_ []diagnose.Finding, err error) {
	var res *pb.ProbeNodeResponse
	for range attempts {
		switch res, err = t.Probe(ctx, t.Self.GetId()); {
		case err != nil:
			return nil, err
		case res.GetOutcome() == pb.ProbeNodeResponse_REACHED:
			return nil, nil
		case res.GetOutcome() == pb.ProbeNodeResponse_OUTCOME_UNSPECIFIED, res.GetAddress() != t.Self.GetAddress():
			return nil, ErrInconclusive
		}
	}
	evidence := diagnose.Inbound{
		Node: peerOf(t.Self), Source: res.GetCallerHost(), IsListening: t.IsListening || t.dial(ctx, t.Self) == nil,
		IsOtherServer: res.GetOutcome() == pb.ProbeNodeResponse_HANDSHAKE_FAILED,
	}
	return []diagnose.Finding{evidence.Explain()}, ctx.Err()
}

// Outbound returns a finding for each peer that answers the coordinator, but not this node.
func (t Tester) Outbound(ctx context.Context, peers []*pb.NodeRecord) []diagnose.Finding {
	found := make([][]diagnose.Finding, len(peers))
	var tests sync.WaitGroup
	for i, p := range peers {
		tests.Go(func() { found[i] = t.testPeer(ctx, p) })
	}
	tests.Wait()
	return slices.Concat(found...)
}

func (t Tester) testPeer(ctx context.Context, r *pb.NodeRecord) []diagnose.Finding {
	peer, coordinatorHost := peerOf(r), ""
	for range attempts {
		failure, ok := errors.AsType[*net.OpError](t.dial(ctx, r))
		if !ok || failure.Op != "dial" { // the port is open
			return nil
		}
		res, err := t.Probe(ctx, r.GetId())
		if err != nil || res.GetOutcome() != pb.ProbeNodeResponse_REACHED || res.GetAddress() != r.GetAddress() {
			return nil
		}
		peer.Failure, coordinatorHost = examine.Failure(failure), res.GetCoordinatorHost()
	}
	return []diagnose.Finding{diagnose.Outbound(t.Self.GetName(), peer, coordinatorHost)}
}
