// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"fmt"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"

	"github.com/distorch/distorch/internal/base/network"
)

const (
	streamWindow = 16 << 20
	connWindow   = 32 << 20
	socketBuffer = 256 << 10
	// MaxMessageBytes bounds a control message: a conditioning of 512 tokens
	// of 4096 f32 is 8 MiB, an attention mask over 5400 tokens 111 MiB.
	MaxMessageBytes = 192 << 20

	keepaliveTime    = 10 * time.Second
	keepaliveTimeout = 3 * time.Second

	// StallTimeout is how long a connection from DialPatiently survives without an answer. After a stall of 10 s, TCP's
	// next retransmission comes at about 13 s. The server must wait as long.
	StallTimeout = 15 * time.Second
)

// ServerOptions returns the options for a gRPC server that serves Bulk or that a Host dials: the codec, flow-control
// windows for high latencies, buffers, message sizes and keepalive.
func ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ForceServerCodecV2(codec{name: "proto"}),
		grpc.InitialWindowSize(streamWindow),
		grpc.InitialConnWindowSize(connWindow),
		grpc.ReadBufferSize(socketBuffer),
		grpc.WriteBufferSize(socketBuffer),
		grpc.MaxRecvMsgSize(MaxMessageBytes),
		grpc.MaxSendMsgSize(MaxMessageBytes),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: keepaliveTime / 2, PermitWithoutStream: true}),
	}
}

// Dial returns the control connection to a node. All callers share it, and the Host closes it. It connects at the
// first RPC. Bulk data uses separate connections.
func (h *Host) Dial(addr string, node NodeID) (*grpc.ClientConn, error) {
	t := target{addr, node}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		return nil, fmt.Errorf("dial node %s: %w", node, ErrClosed)
	}
	if c := h.conns[t]; c != nil {
		if c.GetState() == connectivity.Ready {
			h.closeFailedConns(t)
		}
		return c, nil
	}
	c, err := h.newConn(t, h.dialContext)
	if err != nil {
		return nil, err
	}
	h.conns[t] = c
	return c, nil
}

// DialPatiently returns a new connection that outlasts a short stall of the network, and is closed when ctx ends. It is
// for a stream whose loss costs more than a late detection of a lost node.
func (h *Host) DialPatiently(ctx context.Context, addr string, node NodeID) (*grpc.ClientConn, error) {
	longKeepalive := grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveTime, Timeout: StallTimeout})
	c, err := h.newConn(target{addr, node}, h.dialContext, longKeepalive)
	if err == nil {
		context.AfterFunc(ctx, func() { _ = c.Close() })
	}
	return c, err
}

// closeFailedConns closes the failing connections to a node's former addresses. gRPC would redial them
// four times a second, although another machine may have the address now. It requires h.mu.
func (h *Host) closeFailedConns(current target) {
	for t, c := range h.conns {
		if t.node == current.node && t != current && c.GetState() == connectivity.TransientFailure {
			delete(h.conns, t)
			h.wg.Go(func() { _ = c.Close() })
		}
	}
}

// Reaches returns nil if a node accepts a new connection. The shared connection may hang although the node is
// healthy, after a machine has changed its network or a router has dropped the connection's state.
func (h *Host) Reaches(ctx context.Context, addr string, node NodeID) error {
	c, err := h.newConn(target{addr, node}, h.dialContext)
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }() // nothing was sent
	if !Connects(ctx, c) {
		return ErrPeerUnreachable{Node: node, Addr: addr, Err: context.Cause(ctx)}
	}
	return nil
}

// Connects reports whether c becomes ready before ctx ends.
func Connects(ctx context.Context, c *grpc.ClientConn) bool {
	c.Connect()
	for state := c.GetState(); state != connectivity.Ready; state = c.GetState() {
		if !c.WaitForStateChange(ctx, state) {
			return false
		}
	}
	return true
}

// newConn returns a connection that the caller closes. overrides replace its usual options.
func (h *Host) newConn(
	t target, dial func(context.Context, string) (net.Conn, error), overrides ...grpc.DialOption,
) (*grpc.ClientConn, error) {
	creds, err := h.cfg.Credentials(t.node)
	if err != nil {
		return nil, fmt.Errorf("credentials for node %s: %w", t.node, err)
	}
	if creds.Info().SecurityProtocol == "tls" {
		creds = batchCredentials{creds}
	}
	options := []grpc.DialOption{
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return dial(ctx, h.route(t)) }),
		grpc.WithDisableRetry(),
		grpc.WithInitialWindowSize(streamWindow),
		grpc.WithInitialConnWindowSize(connWindow),
		grpc.WithReadBufferSize(socketBuffer),
		grpc.WithWriteBufferSize(socketBuffer),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(MaxMessageBytes), grpc.MaxCallSendMsgSize(MaxMessageBytes)),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveTime, Timeout: keepaliveTimeout}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 250 * time.Millisecond},
			MinConnectTimeout: time.Second,
		}),
	}
	c, err := network.NewClient(h.ctx, t.addr, creds, append(options, overrides...)...)
	if err != nil {
		return nil, fmt.Errorf("dial node %s at %s: %w", t.node, t.addr, err)
	}
	return c, nil
}

// route returns the address to dial for a target.
func (h *Host) route(t target) string {
	if h.cfg.Route == nil {
		return t.addr
	}
	return h.cfg.Route(t.node, t.addr)
}

func (h *Host) dialContext(ctx context.Context, addr string) (net.Conn, error) {
	if h.cfg.DialContext != nil {
		return h.cfg.DialContext(ctx, addr)
	}
	d := network.Dialer{Control: SocketControl}
	return dialHedged(ctx, func(ctx context.Context) (net.Conn, error) { return d.DialContext(ctx, "tcp", addr) })
}

// frameCallOptions returns the options for sending rawMessages. Without a retry buffer, gRPC releases a source buffer
// as soon as it has been written.
func frameCallOptions() []grpc.CallOption {
	return []grpc.CallOption{
		grpc.ForceCodecV2(codec{name: frameSubtype}),
		grpc.MaxRetryRPCBufferSize(0),
		grpc.WaitForReady(true),
	}
}

func frameStream() *grpc.StreamDesc {
	return &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}
}
