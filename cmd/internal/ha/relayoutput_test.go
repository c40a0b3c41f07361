// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"bytes"
	"context"
	"io"
	"net"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/distorch/distorch/internal/base/spool"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// unaryDriver is a coordinator of the previous release. It returns the request's tensor.
type unaryDriver struct{ pb.UnimplementedEndpointServer }

func (unaryDriver) Forward(_ context.Context, req *pb.ForwardRequest) (*pb.ForwardResponse, error) {
	return &pb.ForwardResponse{Out: req.Tensors[0], Attempts: 1}, nil
}

// streamingDriver returns the request's tensor byte by byte.
type streamingDriver struct {
	pb.UnimplementedEndpointStreamServer
}

func (streamingDriver) Forward(req *pb.ForwardRequest, stream grpc.ServerStreamingServer[pb.ForwardChunk]) error {
	data := req.Tensors[0].Data
	stream.Send(&pb.ForwardChunk{Response: &pb.ForwardResponse{Attempts: 1}, OutputBytes: uint64(len(data))})
	for i := range data {
		stream.Send(&pb.ForwardChunk{Data: data[i : i+1]})
	}
	return nil
}

func TestRelayedOutput(t *testing.T) {
	for name, streams := range map[string]bool{"current driver": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { testRelayedOutput(t, streams) })
		})
	}
}

func testRelayedOutput(t *testing.T, streams bool) {
	server, listener := grpc.NewServer(), bufconn.Listen(1<<16)
	pb.RegisterEndpointServer(server, unaryDriver{})
	if streams {
		pb.RegisterEndpointStreamServer(server, streamingDriver{})
	}
	go server.Serve(listener)
	defer server.Stop()
	conn, err := grpc.NewClient("passthrough:driver", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	store, err := spool.Open(t.TempDir(), 0)
	if err != nil {
		t.Fatal(err)
	}
	want := []byte("frames")
	res, answer, err := NewRelay(nil, store).callForward(t.Context(), conn, &pb.ForwardRequest{Tensors: []*pb.Tensor{{Data: want}}})
	if err != nil {
		t.Fatal(err)
	}
	defer answer.Close()
	if got, err := io.ReadAll(answer.Output()); err != nil || !bytes.Equal(got, want) || res.Attempts != 1 {
		t.Errorf("output %q, response %v, error %v", got, res, err)
	}
	if isOnDisk := store.Usage().Disk > 0; isOnDisk != streams {
		t.Errorf("usage %+v", store.Usage())
	}
}
