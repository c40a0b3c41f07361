// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/agents"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/records"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
)

// Fetch has a node copy models from other nodes, one after another, and streams the progress.
func (c *Coordinator) Fetch(req *pb.FetchRequest, stream grpc.ServerStreamingServer[pb.FetchProgress]) error {
	ctx := stream.Context()
	st, err := c.read(ctx)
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
		err := c.agents.Fetch(ctx, n.GetAddress(), n.GetId(), &pb.FetchRequest{Model: id}, func(p *pb.FetchProgress) error {
			p.Model, p.NodeId = names[id], n.GetId()
			return stream.Send(p)
		})
		if errors.Is(err, agents.ErrUnconfigured) {
			return agentError(err)
		}
		if status.Code(err) == codes.Unimplemented {
			err = errors.New("the node runs an older version of distorch, which cannot copy models; upgrade it")
		}
		if ctx.Err() != nil {
			return status.FromContextError(ctx.Err()).Err()
		}
		if err != nil {
			err = stream.Send(&pb.FetchProgress{Model: names[id], Node: n.GetName(), NodeId: n.GetId(), Error: records.Truncate(transport.Reason(err), records.MaxMessage)})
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

// Hash has every node that holds a model hash its whole file, and streams the progress.
func (c *Coordinator) Hash(req *pb.HashRequest, stream grpc.ServerStreamingServer[pb.HashProgress]) error {
	ctx := stream.Context()
	st, err := c.read(ctx)
	if err != nil {
		return err
	}
	id := req.GetModel()
	if _, ok := st.Models[id]; !ok {
		if id, err = resolveModel(st, kindModel, req.GetModel()); err != nil {
			return toStatus(err)
		}
	}
	if c.cfg.Hash == nil {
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
			err := c.agents.Hash(ctx, n.GetAddress(), n.GetId(), &pb.HashRequest{Model: id}, send)
			if status.Code(err) == codes.Unimplemented {
				err = errors.New("the node runs an older version of distorch, which cannot hash whole files; upgrade it")
			}
			if err != nil && ctx.Err() == nil {
				_ = send(&pb.HashProgress{Model: id, Node: n.GetName(), Path: st.Holders[of].Value.GetPath(), Error: records.Truncate(err.Error(), records.MaxMessage)}) // the stream's end says so too
			}
		})
	}
	wg.Wait()
	return toStatus(context.Cause(ctx))
}
