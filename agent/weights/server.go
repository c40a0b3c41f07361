// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/source"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// Giver serves this node's files to other nodes.
type Giver struct {
	Transport *transport.Host
	Hello     *pb.Hello
	// Find is a file of a model by its sums; false where there is none.
	Find func(model, sums string) (path string, known *content.Content, ok bool)
	// Doubt is called when a peer reports that a file did not match its checksums.
	Doubt func(model, sums string)
	// IsReading reports whether this node's stages read weights from its disks. It may be nil.
	IsReading func() bool
}

const (
	// pauseInterval is the time between two decisions about pausing a background copy.
	pauseInterval = 100 * time.Millisecond
	// maxPause limits the sum of a copy's pauses, so that a node which streams weights all the time gets help too.
	maxPause = time.Minute
)

// Serve lets a node read the files until the call ends. The caller has authenticated it as an
// agent.
func (g *Giver) Serve(req *pb.ShareRequest, stream grpc.ServerStreamingServer[pb.ShareResponse], peer string) error {
	if req.GetWrong() {
		g.Doubt(req.GetModel(), req.GetSums())
		return nil
	}
	path, known, ok := g.Find(req.GetModel(), req.GetSums())
	if !ok {
		return status.Errorf(codes.NotFound, "it has no file of model %.80q with these bytes any more", req.GetModel())
	}
	sums, out := known.Sums, &pb.ShareResponse{Hello: g.Hello}
	for i := range known.Blocks {
		out.Blocks = append(out.Blocks, &pb.ContentBlock{Name: strings.ToValidUTF8(known.Blocks[i].Name, "\ufffd"), Digest: known.Blocks[i].Digest[:]})
	}
	var files []*os.File
	for i, p := range checkpoint.Parts(path) {
		f, err := source.Open(p)
		if err != nil {
			return status.Error(codes.NotFound, strings.ToValidUTF8(err.Error(), "\ufffd"))
		}
		defer f.Close() //nolint:errcheck // was only read
		if f.Size() != sums.Sizes[i] {
			return status.Errorf(codes.NotFound, "its file of model %.80q was changed", req.GetModel())
		}
		r, err := g.Transport.RegisterSource(f, uint64(f.Size()), transport.ForPeer(transport.NodeID(peer)))
		if err != nil {
			return status.Error(codes.Unavailable, err.Error())
		}
		defer r.Deregister()
		files = append(files, f.File)
		out.Files = append(out.Files, &pb.SharedFile{Name: strings.ToValidUTF8(filepath.Base(p), "_"), Key: r.Key().Proto()})
	}
	out.Sizes, out.Digests = sums.Encode()
	out.InMemory = inMemory(files, sums)
	mayPause := req.GetBackground() && g.IsReading != nil
	out.Pause = mayPause && g.IsReading()
	if err := stream.Send(out); err != nil {
		return err
	}
	if mayPause {
		if err := g.sendPauses(stream, out.Pause); err != nil {
			return err
		}
	}
	<-stream.Context().Done()
	return status.FromContextError(context.Cause(stream.Context())).Err()
}

// sendPauses pauses a background copy while this node reads weights, until the call ends or maxPause is used up. The
// receiver does the waiting, because a delayed answer would also delay its other reads from this node.
func (g *Giver) sendPauses(stream grpc.ServerStreamingServer[pb.ShareResponse], isPaused bool) error {
	for left := maxPause; left > 0 && backoff.Sleep(stream.Context(), pauseInterval); {
		if isPaused {
			left -= pauseInterval
		}
		if needsPause := left > 0 && g.IsReading(); needsPause != isPaused {
			isPaused = needsPause
			if err := stream.Send(&pb.ShareResponse{Pause: isPaused}); err != nil {
				return err
			}
		}
	}
	return nil
}
