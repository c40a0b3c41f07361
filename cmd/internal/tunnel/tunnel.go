// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package tunnel carries a connection to the ComfyUI API's dispatcher through a gRPC stream, so
// that HTTP requests and WebSockets travel over the cluster's mutual TLS.
//
// Only the commands import it.
package tunnel

import (
	"context"
	"net"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// chunkBytes is the largest payload of one message.
const chunkBytes = 64 << 10

// Dial opens a connection and returns when the coordinator has accepted it. The connection ends
// when it is closed or ctx ends.
func Dial(ctx context.Context, to pb.DispatcherClient, open *pb.TunnelRequest) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	stream, err := to.Tunnel(ctx)
	if err == nil {
		_ = stream.Send(open) //nolint:errcheck // Recv returns the stream's status
		_, err = stream.Recv()
	}
	if err != nil {
		cancel()
		return nil, err
	}
	near, far := net.Pipe()
	context.AfterFunc(ctx, func() { _ = far.Close() })
	go func() {
		// A failed Send leaves the stream open, because an early answer may still be unread.
		if send(far, func(data []byte) error { return stream.Send(&pb.TunnelRequest{Data: data}) }) == nil {
			cancel()
		}
	}()
	go func() {
		defer cancel()
		receive(far, stream.Recv)
	}()
	return near, nil
}

// Accept accepts a stream whose first message has been read, and passes its connection to serve.
// It returns when either side has closed the connection, or ctx ends.
func Accept(ctx context.Context, stream pb.Dispatcher_TunnelServer, serve func(net.Conn)) error {
	if err := stream.Send(&pb.TunnelResponse{}); err != nil {
		return err
	}
	near, far := net.Pipe()
	defer far.Close()
	defer context.AfterFunc(ctx, func() { _ = far.Close() })()
	go func() { // it ends with the stream, when the caller's handler returns
		defer far.Close()
		receive(far, stream.Recv)
	}()
	serve(near)
	return send(far, func(data []byte) error { return stream.Send(&pb.TunnelResponse{Data: data}) })
}

// send copies from conn to a stream. It returns nil when conn is closed.
func send(conn net.Conn, to func([]byte) error) error {
	buffer := make([]byte, chunkBytes)
	for {
		n, _ := conn.Read(buffer) //nolint:errcheck // a pipe returns either data or an error
		if n == 0 {
			return nil
		}
		if err := to(append([]byte(nil), buffer[:n]...)); err != nil { // gRPC may keep the message
			return err
		}
	}
}

// receive copies from a stream to conn until either ends.
func receive[M interface{ GetData() []byte }](conn net.Conn, next func() (M, error)) {
	for {
		m, err := next()
		if err != nil {
			return
		}
		if _, err := conn.Write(m.GetData()); err != nil {
			return
		}
	}
}
