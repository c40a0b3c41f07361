// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/peer"

	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/hostport"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/address"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/node"
)

const (
	publishTimeout     = 3 * time.Second // for one node
	publishConcurrency = 16
)

// Publisher sends the coordinators' addresses to the nodes, whose own lists may be out of date.
type Publisher struct {
	Members  *Membership
	Node     *node.Node
	Store    *store.Store
	Hosts    *advertise.Tracker
	Etcd     string                  // the listen address of this coordinator's etcd
	LeaseTTL time.Duration           // of a node's record
	Cluster  func() identity.Cluster // returns the current addresses of all coordinators
	Save     func() error            // saves them in the data directory
}

// Run publishes the addresses at once, and again whenever this machine's address changes or a
// coordinator joins, leaves or moves. It returns when ctx ends.
func (p *Publisher) Run(ctx context.Context) error {
	moved := make(chan struct{}, 1)
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { p.publishChanges(ctx, moved) })
	return p.Hosts.Follow(ctx, 0, func() bool {
		p.Node.Move(p.Hosts.Hosts()[0])
		p.Members.log.Info("this machine's address has changed", "address", p.Node.Address())
		select {
		case moved <- struct{}{}:
		default:
		}
		return true
	})
}

// publishChanges starts a round of publishing after every change and cancels the previous round, so
// that an unresponsive node delays no change.
func (p *Publisher) publishChanges(ctx context.Context, moved <-chan struct{}) {
	var rounds sync.WaitGroup
	defer rounds.Wait()
	for ctx.Err() == nil {
		changed := p.Members.changes()
		if !p.Members.isLoaded() { // a list of only this coordinator must not be published
			select {
			case <-changed:
			case <-ctx.Done():
			}
			continue
		}
		if err := p.Save(); err != nil {
			p.Members.log.Warn("cannot save the coordinators' addresses", "error", err)
		}
		round, stop := context.WithCancel(ctx)
		rounds.Go(func() { p.publishWithRetry(round) })
		select {
		case <-changed:
		case <-moved:
		case <-ctx.Done():
		}
		stop()
	}
}

// publishWithRetry publishes until every node has answered. It gives up after two lease periods, by
// which time a failed node's record has expired.
func (p *Publisher) publishWithRetry(ctx context.Context) {
	tick := time.NewTicker(advertise.PollInterval)
	defer tick.Stop()
	for until := time.Now().Add(2 * p.LeaseTTL); !p.publish(ctx) && time.Now().Before(until); {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}

// publish sends the addresses to every registered node and reports whether all answered.
func (p *Publisher) publish(ctx context.Context) bool {
	cluster := p.Cluster()
	nodes, err := store.List(ctx, p.Store, store.Nodes())
	if err != nil {
		return false
	}
	var failed atomic.Bool
	var g errgroup.Group
	g.SetLimit(publishConcurrency)
	for _, e := range nodes.Entries {
		g.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, publishTimeout)
			defer cancel()
			conn, err := p.Node.Host().Dial(e.Value.Address, transport.NodeID(e.Value.Id))
			if err == nil {
				addresses := p.withIP(ctx, cluster, e.Value.Address)
				_, err = pb.NewFollowerClient(conn).Moved(ctx, &pb.MovedRequest{Coordinators: addresses.Coordinators, Etcd: addresses.Etcd, Own: p.Node.Address()})
			}
			if err != nil {
				failed.Store(true)
			}
			return nil
		})
	}
	return g.Wait() == nil && !failed.Load()
}

// withIP adds the IP address from which this machine reaches a node, if c contains host names.
// After a move, DNS may return the old address for longer than a lease lasts.
func (p *Publisher) withIP(ctx context.Context, c identity.Cluster, node string) identity.Cluster {
	if p.Hosts.IsRestricted() { // the ports serve no other address
		return c
	}
	listening, etcd := p.Node.Listening(), p.Etcd
	named := func(host string) bool {
		_, err := netip.ParseAddr(host)
		return err != nil
	}
	place, err := address.Toward(ctx, node)
	if err != nil || len(place.Hosts) == 0 || !slices.ContainsFunc(hostport.Hosts(c.Coordinators), named) {
		return c
	}
	if hostport.IsUnspecified(hostport.Host(listening)) {
		c.Coordinators = hostport.Union(c.Coordinators, []string{hostport.WithHost(place.Hosts[0], listening)})
	}
	if hostport.IsUnspecified(hostport.Host(etcd)) && etcd != "" {
		c.Etcd = hostport.Union(c.Etcd, hostport.URLs([]string{hostport.WithHost(place.Hosts[0], etcd)}))
	}
	return c
}

// ForCaller returns the addresses for the machine that made the gRPC call of ctx.
func (p *Publisher) ForCaller(ctx context.Context) identity.Cluster {
	caller, ok := peer.FromContext(ctx)
	if !ok {
		return p.Cluster()
	}
	return p.withIP(ctx, p.Cluster(), caller.Addr.String())
}
