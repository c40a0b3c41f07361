// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// progressInterval is the time between progress messages while files are hashed or copied.
const progressInterval = 200 * time.Millisecond

// Hash hashes this node's files of a model again for a coordinator, ignoring cached hashes.
// It announces the result before it returns.
func (m *Manager) Hash(req *pb.HashRequest, stream grpc.ServerStreamingServer[pb.HashProgress]) error {
	ctx := stream.Context()
	if err := m.rescan(ctx, time.Now()); err != nil {
		m.log.Warn("cannot scan the model folders", "error", err)
	}
	files := m.hashes.statesOf(distinctFiles(m.folders.Listing().Models()[req.GetModel()]))
	if len(files) == 0 {
		return status.Errorf(codes.NotFound, "no file of model %.80q is in the folders of node %s any more", req.GetModel(), m.cfg.NodeName)
	}
	defer m.hashes.pauses.begin()()
	p := &pb.HashProgress{Model: req.GetModel(), Node: m.cfg.NodeName, Path: naming.Printable(files[0].path)}
	for _, f := range files {
		p.TotalBytes += uint64(f.stamp.Bytes())
	}
	news := make(chan int64, 1)
	done := make(chan error, 1)
	go func() {
		id, err := m.hashes.hashAll(ctx, files, throttledProgress(news))
		p.Content = id // which nobody reads before done
		done <- err
	}()
	for {
		select {
		case n := <-news:
			told := &pb.HashProgress{Model: p.Model, Node: p.Node, Path: p.Path, HashedBytes: uint64(n), TotalBytes: p.TotalBytes}
			if err := stream.Send(told); err != nil {
				return cmp.Or(err, <-done) // ctx has ended with the stream
			}
		case err := <-done:
			if ctx.Err() != nil {
				return status.FromContextError(context.Cause(ctx)).Err()
			}
			if err != nil {
				p.Error = strings.ReplaceAll(err.Error(), "\n", "; ")
			} else {
				p.HashedBytes = p.TotalBytes
			}
			if _, changed := errors.AsType[*checkpoint.ChangedError](err); changed {
				_ = m.rescan(ctx, time.Now()) // the next one says what is wrong
			}
			m.announceHashes(ctx, req.GetModel())
			return stream.Send(p)
		}
	}
}

// distinctFiles removes entries that are further links to the same file.
func distinctFiles(files []catalog.Entry) (out []catalog.Entry) {
	for _, e := range files {
		if !slices.ContainsFunc(out, func(o catalog.Entry) bool { return o.Real == e.Real }) {
			out = append(out, e)
		}
	}
	return out
}

// hashAll hashes files in turn. It returns the content id of the first file and the errors of all.
func (c *hashIndex) hashAll(ctx context.Context, files []*fileState, progress func(done, total int64)) (id string, err error) {
	before, errs := int64(0), []error{}
	for i, f := range files {
		known, err := c.hashFile(ctx, f, content.Options{Progress: func(done, total int64) { progress(before+done, total) }})
		if err != nil {
			errs = append(errs, err)
		} else if i == 0 {
			id = known.ID
		}
		if ctx.Err() != nil {
			break
		}
		before += f.stamp.Bytes()
	}
	return id, errors.Join(errs...)
}

// throttledProgress returns a progress callback that sends at most once per progressInterval and
// never blocks.
func throttledProgress(news chan<- int64) func(done, total int64) {
	last := time.Now()
	return func(done, _ int64) {
		if time.Since(last) < progressInterval {
			return
		}
		select {
		case news <- done:
			last = time.Now()
		default:
		}
	}
}
