// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"net"
	"net/http"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/cmd/internal/tunnel"
	"github.com/distorch/distorch/coordinator/comfy"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// service is the gRPC service of a Farm.
type service struct {
	pb.UnimplementedDispatcherServer
	farm *Farm
}

// Service returns the gRPC service for the coordinator's port.
func (f *Farm) Service() pb.DispatcherServer { return &service{farm: f} }

// requireRole returns the caller, if it has one of the roles.
func requireRole(ctx context.Context, roles ...identity.Role) (identity.Peer, error) {
	p, err := identity.PeerFromContext(ctx)
	if err != nil {
		return p, status.Error(codes.Unauthenticated, err.Error())
	}
	if !slices.Contains(roles, p.Role) {
		return p, status.Errorf(codes.PermissionDenied, "%s may not make this call; it needs one of the roles %v", p, roles)
	}
	return p, nil
}

// termOf returns this coordinator's term for a queue. A relayed request is never relayed again.
func (f *Farm) termOf(queue string) (*term, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch {
	case f.term != nil && f.queue == queue:
		return f.term, nil
	case f.problem != nil:
		return nil, status.Error(codes.Unavailable, f.problem.Error())
	}
	return nil, status.Error(codes.Unavailable, "it has not opened the queue")
}

// Tunnel implements pb.DispatcherServer. Only a coordinator may speak for another client.
func (s *service) Tunnel(stream pb.Dispatcher_TunnelServer) error {
	ctx := stream.Context()
	p, err := requireRole(ctx, identity.RoleCoordinator, identity.RoleOperator)
	if err != nil {
		return err
	}
	open, err := stream.Recv()
	if err != nil {
		return err
	}
	handler := func(w http.ResponseWriter, r *http.Request) {
		if err := s.farm.ServeFarm(w, r, p.Name, true); err != nil {
			writeUnavailable(w, true, err)
		}
	}
	if p.Role == identity.RoleCoordinator {
		t, err := s.farm.termOf(open.GetQueue())
		if err != nil {
			return err
		}
		handler = func(w http.ResponseWriter, r *http.Request) {
			t.serve(w, r.WithContext(comfy.WithCaller(r.Context(), open.GetCaller(), open.GetOperator())), open.GetFarm())
		}
	}
	ctx, cancel := until(ctx, s.farm.tunnels.closed)
	defer cancel()
	return tunnel.Accept(ctx, stream, func(conn net.Conn) {
		select {
		case s.farm.tunnels.conns <- &tunnelConn{conn, handler}:
		case <-ctx.Done():
		}
	})
}

// QueueState implements pb.DispatcherServer.
func (s *service) QueueState(ctx context.Context, req *pb.QueueStateRequest) (*pb.QueueStateResponse, error) {
	if _, err := requireRole(ctx, identity.RoleCoordinator); err != nil {
		return nil, err
	}
	t, err := s.farm.termOf(req.GetQueue())
	if err != nil {
		return nil, err
	}
	return s.farm.stateOf(t), nil
}

// tunnelConn is a tunnel's connection, with the handler of its requests.
type tunnelConn struct {
	net.Conn
	handler http.HandlerFunc
}

type handlerKey struct{}

// withTunnel implements http.Server.ConnContext for a tunnelListener.
func withTunnel(ctx context.Context, conn net.Conn) context.Context {
	return context.WithValue(ctx, handlerKey{}, conn)
}

func serveTunnel(w http.ResponseWriter, r *http.Request) {
	if conn, ok := r.Context().Value(handlerKey{}).(*tunnelConn); ok {
		conn.handler(w, r)
	}
}

// tunnelListener passes the connections of tunnels to an HTTP server.
type tunnelListener struct {
	conns  chan *tunnelConn
	closed chan struct{}
	once   sync.Once
}

func newTunnelListener() *tunnelListener {
	return &tunnelListener{conns: make(chan *tunnelConn), closed: make(chan struct{})}
}

// Accept implements net.Listener.
func (l *tunnelListener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.conns:
		return conn, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (l *tunnelListener) Close() error {
	l.once.Do(func() { close(l.closed) })
	return nil
}

// Addr implements net.Listener.
func (l *tunnelListener) Addr() net.Addr { return &net.UnixAddr{Name: "tunnel"} }
