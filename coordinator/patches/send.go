// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package patches

import (
	"context"
	"errors"
	"io"
	"os"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/digestdir"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// chunkBytes is one part of a file on its way.
const chunkBytes = 1 << 20

// heartbeatInterval is the time between the empty parts that precede a delayed file. An agent ends a
// download after 20 s without a part.
const heartbeatInterval = 5 * time.Second

// Fetch gives a file to an agent that is registered.
func (p *Patches) Fetch(req *pb.FetchPatchesRequest, stream grpc.ServerStreamingServer[pb.FetchPatchesResponse]) error {
	ctx := stream.Context()
	peer, err := identity.PeerFromContext(ctx)
	switch {
	case err != nil:
		return status.Error(codes.Unauthenticated, err.Error())
	case peer.Role != identity.RoleAgent:
		return status.Errorf(codes.PermissionDenied, "%s may not fetch clients' files: only agents may", peer)
	}
	st, _, err := p.cfg.Deployments.State(ctx)
	if err != nil {
		return err
	}
	if _, ok := st.Nodes[peer.ID]; !ok {
		return status.Errorf(codes.PermissionDenied, "%s is not registered", peer)
	}
	return p.sendFile(ctx, req.GetDigest(), stream)
}

// sendFile verifies a file, waits for a free transfer slot, and sends the file.
func (p *Patches) sendFile(ctx context.Context, digest string, stream grpc.ServerStreamingServer[pb.FetchPatchesResponse]) error {
	stopHeartbeats := p.startHeartbeats(ctx, digest, stream)
	defer stopHeartbeats()
	path, release, err := p.files.Use(digest)
	if errors.Is(err, digestdir.ErrMissing) {
		path, release, err = p.uploads.Files().Use(digest)
	}
	switch {
	case errors.Is(err, digestdir.ErrMissing):
		return status.Errorf(codes.NotFound, "upload %.80s is not stored on this coordinator", digest)
	case errors.Is(err, digestdir.ErrMismatch):
		return status.Errorf(codes.DataLoss, "upload %.80s: %v", digest, err)
	case err != nil:
		return status.Errorf(codes.InvalidArgument, "upload: %v", err)
	}
	defer release()
	select {
	case p.gives <- struct{}{}:
		defer func() { <-p.gives }()
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	}
	stopHeartbeats()
	return give(path, stream)
}

// startHeartbeats sends empty parts of a file until stop is called. Verifying a model's file on a hard
// disk, or waiting for the transfers to other agents, can take minutes.
func (p *Patches) startHeartbeats(ctx context.Context, digest string, stream grpc.ServerStreamingServer[pb.FetchPatchesResponse]) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		for backoff.Sleep(ctx, heartbeatInterval) {
			_, bytes, ok := p.files.Find(digest)
			if !ok {
				_, bytes, ok = p.uploads.Files().Find(digest)
			}
			if !ok || stream.Send(&pb.FetchPatchesResponse{FileBytes: uint64(bytes)}) != nil {
				return
			}
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

func give(path string, stream grpc.ServerStreamingServer[pb.FetchPatchesResponse]) error {
	f, err := os.Open(path)
	if err != nil {
		return status.Errorf(codes.NotFound, "%v", err)
	}
	defer f.Close() //nolint:errcheck // was only read
	info, err := f.Stat()
	if err != nil {
		return status.Errorf(codes.Internal, "%v", err)
	}
	for first := true; ; first = false {
		b := make([]byte, chunkBytes) // gRPC may hold on to it
		n, err := io.ReadFull(f, b)
		if n > 0 || first {
			if err := stream.Send(&pb.FetchPatchesResponse{FileBytes: uint64(info.Size()), Data: b[:n]}); err != nil {
				return err
			}
		}
		switch {
		case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
			return nil
		case err != nil:
			return status.Errorf(codes.Internal, "read %s: %v", path, err)
		}
	}
}
