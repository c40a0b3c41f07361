// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/internal/base/longlock"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
)

const (
	// maxPeers bounds the links that one agent measures at its start.
	maxPeers = 8
	// maxLinks limits the links in a record.
	maxLinks = 64
)

// links holds this node's network measurements. Links are measured one at a time, under mu.
type links struct {
	mu       longlock.RWMutex
	record   *pb.LinkRecord
	sameHost map[string]bool // peers that are reached through shared memory
}

// choosePeers returns up to maxPeers of the other nodes, which are sorted by id. In a larger cluster they are
// the successors of self on a ring of ids, so that no node is the peer of all others.
func choosePeers(others []*pb.NodeRecord, self string) []*pb.NodeRecord {
	if len(others) <= maxPeers {
		return others
	}
	next, _ := slices.BinarySearchFunc(others, self, func(r *pb.NodeRecord, id string) int { return cmp.Compare(r.GetId(), id) })
	return slices.Concat(others[next:], others[:next])[:maxPeers]
}

// measureAtStart probes some of the registered nodes. Without any, it measures gRPC over this node's
// own address.
func (l *links) measureAtStart(ctx context.Context, a *Agent) *pb.LinkRecord {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.record = &pb.LinkRecord{Node: a.ID()}
	members, err := a.otherNodes(ctx)
	if err != nil {
		a.log.Warn("cannot list the other nodes yet", "error", err)
	}
	probe := a.probeLink
	if a.cfg.FixedRates != nil {
		probe = func(_ context.Context, id, _ string, _ transport.Carrier) (*pb.PeerLink, error) {
			return a.fixedLink(id), nil
		}
	}
	for _, m := range choosePeers(members, a.ID()) {
		p, err := probe(ctx, m.Id, m.Address, transport.Best)
		if err != nil {
			a.log.Warn("cannot measure the link to a node", "peer", m.Name, "address", m.Address, "error", err)
			continue
		}
		l.put(p)
	}
	if l.record.NicBytesPerSecond == 0 {
		if p, err := probe(ctx, a.ID(), a.Address(), transport.GRPC); err == nil {
			l.setRate(p)
		} else {
			a.log.Warn("cannot measure the link to this node's own address", "error", err)
		}
	}
	return proto.CloneOf(l.record)
}

// put adds a link to the record and sets the record's rate to that of the fastest link. It prefers
// links to other hosts, because shared memory says nothing about the network.
func (l *links) put(p *pb.PeerLink) {
	r := l.record
	if i := slices.IndexFunc(r.Peers, func(x *pb.PeerLink) bool { return x.Node == p.Node }); i >= 0 {
		r.Peers[i] = p
	} else {
		if len(r.Peers) == maxLinks {
			r.Peers = slices.Delete(r.Peers, 0, 1) // the oldest
		}
		r.Peers = append(r.Peers, p)
	}
	l.setRate(slices.MaxFunc(r.Peers, func(a, b *pb.PeerLink) int {
		switch {
		case l.sameHost[a.Node] == l.sameHost[b.Node]:
			return cmp.Compare(a.BytesPerSecond, b.BytesPerSecond)
		case l.sameHost[a.Node]:
			return -1
		}
		return 1
	}))
}

func (l *links) setRate(p *pb.PeerLink) {
	l.record.NicBytesPerSecond, l.record.Latency = p.BytesPerSecond, durationpb.New(p.RoundTrip.AsDuration()/2)
}

// probeLink measures the link to a node. The caller holds a.links.mu.
func (a *Agent) probeLink(ctx context.Context, id, address string, by transport.Carrier) (*pb.PeerLink, error) {
	r, err := a.node.Host().ProbeBy(ctx, address, transport.NodeID(id), by)
	if err != nil {
		return nil, err
	}
	if a.cfg.FixedRates != nil { // the probe has only shown that the node is reachable
		return a.fixedLink(id), nil
	}
	if a.links.sameHost == nil {
		a.links.sameHost = map[string]bool{}
	}
	a.links.sameHost[id] = r.Carrier == transport.Shared
	return &pb.PeerLink{Node: id, BytesPerSecond: r.BytesPerSecond, RoundTrip: durationpb.New(r.RoundTrip)}, nil
}

func (a *Agent) fixedLink(id string) *pb.PeerLink {
	return &pb.PeerLink{Node: id, BytesPerSecond: a.cfg.FixedRates.Link, RoundTrip: durationpb.New(a.cfg.FixedRates.RoundTrip)}
}

// remeasureLink measures the link to one node again and records the result.
func (a *Agent) remeasureLink(ctx context.Context, peer string) (*pb.PeerLink, error) {
	a.links.mu.Lock()
	defer a.links.mu.Unlock()
	members, err := a.otherNodes(ctx)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(members, func(m *pb.NodeRecord) bool { return m.Id == peer })
	if i < 0 || a.links.record == nil {
		return nil, fmt.Errorf("node %.80q is not registered", peer)
	}
	p, err := a.probeLink(ctx, peer, members[i].Address, transport.Best)
	if err != nil {
		return nil, err
	}
	a.links.put(p)
	a.mu.Lock()
	lease := a.lease
	a.mu.Unlock()
	return p, store.PutLeased(ctx, lease, store.LinkKey(a.ID()), proto.CloneOf(a.links.record))
}
