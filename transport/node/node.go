// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package node serves a process's single TCP port with mutual TLS. It multiplexes the port by protocol into
// gRPC (including bulk transfers), gossip and, on a coordinator, joining, pairing and HTTPS.
//
// The commands that start an agent or a coordinator import it. It must not import the agent, the coordinator,
// the store or the generated protobuf packages.
//
// Run owns the listener, the gRPC server, the transport host, the gossip member and the join server, and waits
// for all of them before it returns.
package node

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"

	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/base/panics"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/address"
	"github.com/distorch/distorch/transport/gossip"
	"github.com/distorch/distorch/transport/identity"
)

// A peer that vanishes, as after a power cut, is detected after the sum of these times. Its resources here, such as
// an endpoint's sessions, are then released.
const (
	keepaliveTime    = 10 * time.Second
	keepaliveTimeout = transport.StallTimeout
)

// Config configures a Node.
type Config struct {
	Credentials *identity.Credentials
	Listen      string // host:port; port 0 takes a free one
	Advertise   string // host:port that peers dial, port 0 for the listening one; empty: the listening address
	GossipKey   []byte
	Machine     Machine // may be nil
	// Join serves ALPNJoin. It is nil except on a coordinator.
	Join *identity.JoinServer
	// Web admits ALPNWeb clients without a certificate, through the listener of Node.Web. It requires Join.
	Web bool
	// Seeds lists members that gossip should know; may be nil.
	Seeds func(ctx context.Context) ([]gossip.Seed, error)
	// Events is called for each change of the gossip membership. It may be nil.
	Events           func(gossip.Event)
	HandshakeTimeout time.Duration
	RedialFor        time.Duration
	// Clear lets payloads of transfers travel unencrypted to and from nodes that allow it too.
	Clear bool
	// Apart disables shared memory with peers on this host.
	Apart bool
	// Memory has the buffers that peers on this host may read directly. It may be nil.
	Memory *transport.Memory
	// NoRDMA disables RDMA.
	NoRDMA bool
	Log    *slog.Logger // may be nil
}

// Node is a process's port with its servers.
type Node struct {
	cfg         Config
	log         *slog.Logger
	incarnation [16]byte
	listener    net.Listener
	mux         *identity.Mux
	control     net.Listener
	bulk        net.Listener
	gossipLn    net.Listener
	joinLn      net.Listener
	webLn       net.Listener
	server      *grpc.Server
	host        *transport.Host
	gossip      *gossip.Gossip

	mu        sync.Mutex
	advertise string
}

// New opens the port. Register services on Server, then call Run.
func New(ctx context.Context, cfg Config) (_ *Node, err error) {
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	n := &Node{cfg: cfg, log: cfg.Log}
	if _, err := rand.Read(n.incarnation[:]); err != nil {
		return nil, fmt.Errorf("make an incarnation: %w", err)
	}
	ln, err := n.bind(ctx)
	if err != nil {
		return nil, fmt.Errorf("%w; if another program has the port, choose another with --listen (--agent-listen of the agent inside up)", err)
	}
	if cfg.Machine != nil {
		cfg.Machine.AddLocalNode(n.ID(), ln.Addr().String())
	}
	n.listener = ln
	defer func() {
		if err != nil {
			err = errors.Join(err, ln.Close(), n.closeHost())
		}
	}()
	if n.advertise, err = advertisedAddress(cfg.Advertise, ln.Addr().String()); err != nil {
		return nil, err
	}
	if err := n.open(ln); err != nil {
		return nil, err
	}
	guard := &panics.Guard{Log: n.log, Process: "node " + cfg.Credentials.Self().Name}
	if cfg.Join != nil {
		guard.Process = "the coordinator"
	}
	unary, stream := recoverPanics(ctx, guard)
	n.server = grpc.NewServer(append(transport.ServerOptions(), unary, stream, network.ServerOption(ctx), grpc.Creds(transport.ServerCredentials(identity.AcceptedCredentials())), grpc.WaitForHandlers(true),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: keepaliveTime, Timeout: keepaliveTimeout}))...)
	hostConfig := transport.Config{
		PeerFrom: PeerFrom,
		Credentials: func(id transport.NodeID) (credentials.TransportCredentials, error) {
			return cfg.Credentials.ClientCredentials(identity.Expect{ID: string(id)}), nil
		},
		Secure: Secure(cfg.Credentials), Clear: cfg.Clear, Apart: cfg.Apart, Memory: cfg.Memory, NoRDMA: cfg.NoRDMA,
		Route: n.route, RedialFor: cfg.RedialFor, Logger: cfg.Log,
	}
	if other := network.From(ctx); other != nil { // shared memory and RDMA would bypass it
		hostConfig.DialContext, hostConfig.Apart, hostConfig.NoRDMA = other.Dial, true, true
	}
	if n.host, err = transport.New(hostConfig); err != nil {
		return nil, err
	}
	n.host.RegisterService(n.server)
	if err := n.startGossip(ctx); err != nil {
		return nil, err
	}
	return n, nil
}

// Secure returns the transport.Config.Secure function for the credentials.
func Secure(c *identity.Credentials) func(context.Context, net.Conn, transport.NodeID) (*tls.Conn, error) {
	return func(ctx context.Context, raw net.Conn, id transport.NodeID) (*tls.Conn, error) {
		return c.BulkClient(ctx, raw, identity.Expect{ID: string(id)})
	}
}

// advertisedAddress returns the address that peers dial.
func advertisedAddress(asked, listening string) (string, error) {
	if host, port, err := net.SplitHostPort(asked); err == nil && port == "0" {
		_, port, err = net.SplitHostPort(listening)
		return net.JoinHostPort(host, port), err
	}
	if asked != "" {
		return asked, nil
	}
	if a, err := netip.ParseAddrPort(listening); err == nil && a.Addr().IsUnspecified() {
		return "", fmt.Errorf("listening on %s: peers cannot dial that address; say with --address where they reach this machine, or with --advertise HOST:PORT (--agent-advertise of the agent inside up)", listening)
	}
	return listening, nil
}

func (n *Node) open(ln net.Listener) error {
	c := n.cfg.Credentials
	protocols := []string{identity.ALPNBulk, identity.ALPNControl, identity.ALPNGossip} // in order of preference
	tls := c.ServerTLS(protocols)
	switch {
	case n.cfg.Join != nil && n.cfg.Web:
		tls = c.ServerTLSWithWeb(protocols)
	case n.cfg.Join != nil:
		tls = c.ServerTLSWithJoin(protocols)
	}
	var err error
	if n.mux, err = identity.NewMux(identity.MuxConfig{Listener: ln, TLS: tls, Credentials: c, Logger: n.log, HandshakeTimeout: n.cfg.HandshakeTimeout}); err != nil {
		return err
	}
	if n.control, err = n.mux.Listen(identity.ALPNControl); err != nil {
		return err
	}
	if n.bulk, err = n.mux.Listen(identity.ALPNBulk, identity.RoleAgent, identity.RoleCoordinator, identity.RoleOperator); err != nil {
		return err
	}
	if n.gossipLn, err = n.mux.Listen(identity.ALPNGossip, identity.RoleAgent, identity.RoleCoordinator); err != nil {
		return err
	}
	if n.cfg.Join != nil {
		if n.joinLn, err = n.mux.Listen(identity.ALPNJoin); err != nil {
			return err
		}
	}
	if n.cfg.Join != nil && n.cfg.Web {
		n.webLn, err = n.mux.Listen(identity.ALPNWeb)
	}
	return err
}

// lookupTimeout limits a DNS lookup.
const lookupTimeout = 3 * time.Second

// gossipAddress returns the IP address to advertise in gossip, which cannot carry names. If the advertised name does not
// resolve here, it returns one of this machine's addresses.
func (n *Node) gossipAddress(ctx context.Context) (netip.AddrPort, error) {
	if a, err := netip.ParseAddrPort(n.advertise); err == nil {
		return a, nil
	}
	listening, err := netip.ParseAddrPort(n.Listening())
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("advertise %s: %w", n.advertise, err)
	}
	host, port, err := net.SplitHostPort(n.advertise)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("advertise %s: %w", n.advertise, err)
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	numbers, err := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
	if listening.Addr().IsUnspecified() { // a machine's own name often resolves to loopback
		numbers = slices.DeleteFunc(numbers, netip.Addr.IsLoopback)
	}
	if m, merr := address.This(); (err != nil || len(numbers) == 0) && listening.Addr().IsUnspecified() && merr == nil {
		numbers = m.Numbers()
	}
	if len(numbers) == 0 {
		return listening, nil
	}
	return netip.ParseAddrPort(net.JoinHostPort(numbers[0].Unmap().String(), port))
}

func (n *Node) startGossip(ctx context.Context) error {
	addr, err := n.gossipAddress(ctx)
	if err != nil {
		return err
	}
	n.gossip, err = gossip.New(gossip.Config{
		Meta:      gossip.Meta{ID: n.cfg.Credentials.Self().ID, Incarnation: n.incarnation, Port: addr.Port()},
		Advertise: addr, Listener: n.gossipLn, SecretKey: n.cfg.GossipKey, Seeds: n.cfg.Seeds, Events: n.cfg.Events, Logger: n.log,
		Dial: func(dialCtx context.Context, addr, node string) (net.Conn, error) {
			return n.cfg.Credentials.Dial(network.With(dialCtx, network.From(ctx)), n.route(transport.NodeID(node), addr), identity.ALPNGossip,
				identity.Expect{Roles: []identity.Role{identity.RoleAgent, identity.RoleCoordinator}, ID: node})
		},
	})
	return err
}

// Close closes the port of a node that will not run. After Run it does nothing.
func (n *Node) Close() error {
	err := n.listener.Close()
	if errors.Is(err, net.ErrClosed) {
		err = nil
	}
	n.server.Stop()
	return errors.Join(err, n.closeHost())
}

func (n *Node) closeHost() error {
	if n.host == nil {
		return nil
	}
	return n.host.Close()
}

// PeerFrom names the caller of an RPC by its certificate.
func PeerFrom(ctx context.Context) (node, role string, err error) {
	p, err := identity.PeerFromContext(ctx)
	if err != nil {
		return "", "", err
	}
	return p.ID, string(p.Role), nil
}

// Server returns the gRPC server. Register services on it before Run.
func (n *Node) Server() *grpc.Server { return n.server }

// Host returns the process's end of the transport.
func (n *Node) Host() *transport.Host { return n.host }

// Gossip returns the process's gossip membership.
func (n *Node) Gossip() *gossip.Gossip { return n.gossip }

// Web returns the listener for HTTPS clients, whose handshakes are complete. It is nil without Config.Web. Run closes
// it.
func (n *Node) Web() net.Listener { return n.webLn }

// ListenForPairing enables identity.ALPNPair on the port until the returned listener is closed.
func (n *Node) ListenForPairing() (net.Listener, error) { return n.mux.Listen(identity.ALPNPair) }

// ID returns the node id of the credentials.
func (n *Node) ID() string { return n.cfg.Credentials.Self().ID }

// Incarnation returns the random id of this process, in hexadecimal.
func (n *Node) Incarnation() string { return hex.EncodeToString(n.incarnation[:]) }

// Listening returns the local address of the port.
func (n *Node) Listening() string { return n.listener.Addr().String() }

// Address returns the address that peers dial.
func (n *Node) Address() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.advertise
}

// Move changes the advertised host. The port stays the same.
func (n *Node) Move(host string) {
	n.mu.Lock()
	if _, port, err := net.SplitHostPort(n.advertise); err == nil {
		n.advertise = net.JoinHostPort(host, port)
	}
	n.mu.Unlock()
	n.gossip.Moved()
}

// Run serves until ctx ends or a part fails.
func (n *Node) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return n.mux.Run(ctx) })
	g.Go(func() error {
		if err := n.server.Serve(n.control); err != nil && ctx.Err() == nil {
			return fmt.Errorf("serve gRPC on %s: %w", n.Listening(), err)
		}
		return nil
	})
	g.Go(func() error { return n.host.Run(ctx) })
	g.Go(func() error { return n.host.ServeRails(n.bulk) })
	g.Go(func() error { return n.gossip.Run(ctx) })
	if n.cfg.Join != nil {
		g.Go(func() error { return n.cfg.Join.Serve(ctx, n.joinLn) })
	}
	g.Go(func() error {
		<-ctx.Done()
		n.server.Stop()
		return nil
	})
	return g.Wait()
}
