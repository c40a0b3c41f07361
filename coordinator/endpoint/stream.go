// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"errors"
	"fmt"
	"io"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/internal/base/spool"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// maxUnaryOutput is the largest output, in bytes, that fits into a ForwardResponse beside its
// other fields.
const maxUnaryOutput = transport.MaxMessageBytes - 1<<20

// wholeOutput returns an answer's output for one gRPC message.
func wholeOutput(a *Answer) ([]byte, error) {
	out := a.Output()
	if out.Size() > maxUnaryOutput {
		return nil, &InputError{fmt.Errorf("the output has %d bytes, and one gRPC message holds %d; if a coordinator has relayed this forward, install the same distorch on all coordinators", out.Size(), maxUnaryOutput)}
	}
	if a.Out != nil {
		return a.Out, nil
	}
	data := make([]byte, out.Size())
	_, err := io.ReadFull(out, data)
	return data, err
}

// StreamService returns the gRPC service that sends outputs in chunks.
func (s *Server) StreamService() pb.EndpointStreamServer { return streamService{server: s} }

type streamService struct {
	pb.UnimplementedEndpointStreamServer
	server *Server
}

// Forward runs a forward like Server.Forward, and sends its output in chunks. gRPC's flow control
// bounds the bytes in transit.
func (s streamService) Forward(req *pb.ForwardRequest, stream grpc.ServerStreamingServer[pb.ForwardChunk]) error {
	res, a, err := s.server.forwardRequest(stream.Context(), req)
	if err != nil {
		return err
	}
	defer a.Close()
	size := a.Output().Size()
	if err := stream.Send(&pb.ForwardChunk{Response: res, OutputBytes: uint64(size)}); err != nil {
		return err
	}
	return toStatus(a.EachChunk(0, size, func(chunk []byte) error { return stream.Send(&pb.ForwardChunk{Data: chunk}) }))
}

// ReceiveStream reads the stream of EndpointStream.Forward. It returns the response, and an Answer
// that has only its output, which is kept in store. It returns an error unless exactly the announced
// bytes arrive.
func ReceiveStream(recv func() (*pb.ForwardChunk, error), store *spool.Store) (*pb.ForwardResponse, *Answer, error) {
	first, err := recv()
	if err != nil {
		return nil, nil, err
	}
	if first.Response == nil || first.OutputBytes > transport.MaxTransferBytes {
		return nil, nil, errors.New("the relayed output does not begin with a valid response")
	}
	size := int64(first.OutputBytes)
	buffer, err := store.Create(size)
	if err != nil {
		return nil, nil, err
	}
	if err := receiveChunks(recv, buffer, size); err != nil {
		buffer.Close()
		return nil, nil, err
	}
	a := &Answer{}
	a.SetOutput(buffer, size)
	return first.Response, a, nil
}

func receiveChunks(recv func() (*pb.ForwardChunk, error), buffer *spool.Buffer, size int64) error {
	for offset := int64(0); ; {
		chunk, err := recv()
		switch {
		case errors.Is(err, io.EOF) && offset == size:
			return nil
		case errors.Is(err, io.EOF):
			return fmt.Errorf("the relayed output ends after %d of its %d bytes", offset, size)
		case err != nil:
			return err
		}
		if err := buffer.Fill(offset, len(chunk.Data), func(dst []byte) error { copy(dst, chunk.Data); return nil }); err != nil {
			return err
		}
		offset += int64(len(chunk.Data))
	}
}
