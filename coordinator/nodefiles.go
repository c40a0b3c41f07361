// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/agents"
	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/migrate"
	"github.com/distorch/distorch/internal/base/plaintext"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
)

// nodeFiles has agents scan, copy and hash their model files.
type nodeFiles struct {
	reader *stateReader
	agents callbacks
	log    *slog.Logger
}

// fetch implements [Coordinator.Fetch].
func (f *nodeFiles) fetch(req *pb.FetchRequest, stream grpc.ServerStreamingServer[pb.FetchProgress]) error {
	ctx := stream.Context()
	st, err := f.reader.read(ctx)
	if err == nil {
		st, err = f.listNamed(ctx, st, req.GetModel())
	}
	if err != nil {
		return err
	}
	n, err := findNode(st, req.GetNode())
	if err != nil {
		return toStatus(err)
	}
	models, err := modelsToFetch(st, n, req.GetModel())
	if err != nil {
		return toStatus(err)
	}
	names := modelfiles.Names(st)
	for _, id := range models {
		err := f.agents.Fetch(ctx, n.GetAddress(), n.GetId(), &pb.FetchRequest{Model: id}, func(p *pb.FetchProgress) error {
			p.Model, p.NodeId = names[id], n.GetId()
			return stream.Send(p)
		})
		if errors.Is(err, agents.ErrUnconfigured) {
			return agentError(err)
		}
		if ctx.Err() != nil {
			return status.FromContextError(ctx.Err()).Err()
		}
		if err != nil {
			err = stream.Send(&pb.FetchProgress{Model: names[id], Node: n.GetName(), NodeId: n.GetId(), Error: plaintext.Truncate(transport.Reason(err), clusterstate.MaxMessage, "…")})
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// modelsToFetch returns the models and LoRAs that a node should copy: the named one, or all
// deployed ones that it lacks.
func modelsToFetch(st *store.State, n *pb.NodeRecord, ref string) ([]string, error) {
	if ref != "" {
		id, err := resolveModel(st, kindModel, ref)
		if file, fileErr := resolveModel(st, kindFile, ref); err != nil && fileErr == nil {
			return []string{file}, nil
		}
		return []string{id}, err
	}
	wanted := map[string]bool{}
	for _, e := range st.Specs {
		for _, id := range append(convert.HeldFiles(e.Value.GetRecorded()), e.Value.GetModel()) {
			wanted[id] = true
		}
		for _, l := range e.Value.GetLoras() {
			wanted[l.GetId()] = !l.GetBrought()
		}
	}
	if len(wanted) == 0 {
		return nil, invalid("nothing is deployed; name the model that node %s should copy", n.GetName())
	}
	maps.DeleteFunc(wanted, func(id string, use bool) bool {
		_, has := st.Holders[store.NodeOf{Of: id, Node: n.GetId()}]
		return has || !use
	})
	return slices.Sorted(maps.Keys(wanted)), nil
}

// hash implements [Coordinator.Hash].
func (f *nodeFiles) hash(req *pb.HashRequest, stream grpc.ServerStreamingServer[pb.HashProgress]) error {
	ctx := stream.Context()
	st, err := f.reader.read(ctx)
	if err == nil {
		st, err = f.listNamed(ctx, st, req.GetModel())
	}
	if err != nil {
		return err
	}
	id := req.GetModel()
	if _, ok := st.Models[id]; !ok {
		if id, err = resolveModel(st, kindModel, req.GetModel()); err != nil {
			return toStatus(err)
		}
	}
	if !f.agents.canHash() {
		return toStatus(&InvalidError{agents.ErrUnconfigured})
	}
	var mu sync.Mutex // of the stream
	send := func(p *pb.HashProgress) error {
		mu.Lock()
		defer mu.Unlock()
		return stream.Send(p)
	}
	var wg sync.WaitGroup
	for of := range st.Holders {
		n := st.Nodes[of.Node].Value
		if of.Of != id || n == nil {
			continue
		}
		wg.Go(func() {
			err := f.agents.Hash(ctx, n.GetAddress(), n.GetId(), &pb.HashRequest{Model: id}, send)
			if err != nil && ctx.Err() == nil {
				_ = send(&pb.HashProgress{Model: id, Node: n.GetName(), Path: st.Holders[of].Value.GetPath(), Error: plaintext.Truncate(err.Error(), clusterstate.MaxMessage, "…")}) // the stream's end says so too
			}
		})
	}
	wg.Wait()
	return toStatus(context.Cause(ctx))
}

const (
	scanTimeout        = 5 * time.Second
	maxConcurrentScans = 16 // nodes at one time
)

// scanFolders has the nodes scan their folders and register new files. It returns the files of the
// given names that are unusable or still being written. Nodes that do not answer in time are left
// out.
func (f *nodeFiles) scanFolders(ctx context.Context, st *store.State, names []string) []*pb.UnusedFile {
	unused, _ := f.scanNodes(ctx, st, st.Nodes, &pb.LookRequest{Names: names})
	return unused
}

// scanNodes is scanFolders for some of the nodes. It also returns the ids of the nodes that did not answer.
func (f *nodeFiles) scanNodes(ctx context.Context, st *store.State, nodes map[string]store.Entry[*pb.NodeRecord], req *pb.LookRequest) (out []*pb.UnusedFile, failed []string) {
	ctx, cancel := context.WithTimeout(ctx, scanTimeout)
	defer cancel()
	var mu sync.Mutex
	var group sync.WaitGroup
	turn := make(chan struct{}, maxConcurrentScans)
	for id, e := range nodes {
		group.Go(func() {
			turn <- struct{}{}
			defer func() { <-turn }()
			res, err := f.agents.Scan(ctx, e.Value.GetAddress(), id, req)
			if err != nil {
				f.log.Debug("cannot scan the model folders of a node", "node", e.Value.GetName(), "error", err)
				mu.Lock()
				defer mu.Unlock()
				failed = append(failed, id)
				return
			}
			migrate.ModelRecords(ctx, f.reader.store, st, res.GetModels(), f.log)
			mu.Lock()
			defer mu.Unlock()
			out = append(out, res.GetUnused()...)
		})
	}
	group.Wait()
	slices.SortFunc(out, func(a, b *pb.UnusedFile) int {
		return cmp.Or(cmp.Compare(a.GetNode(), b.GetNode()), cmp.Compare(a.GetPath(), b.GetPath()))
	})
	return out, failed
}
