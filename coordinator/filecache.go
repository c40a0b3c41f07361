// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
)

// minCopyIDPrefix is the length of the shortest id prefix that selects a copy.
const minCopyIDPrefix = 8

// fileCacheService implements pb.FileCacheServer by calling the agents.
type fileCacheService struct {
	pb.UnimplementedFileCacheServer
	reader *stateReader
	agents callbacks
	log    *slog.Logger
}

// List returns the cached copies, and the background copies that have not stored anything.
func (s *fileCacheService) List(ctx context.Context, req *pb.ListCopiesRequest) (*pb.ListCopiesResponse, error) {
	st, nodes, err := s.selectNodes(ctx, req.GetNode())
	if err != nil {
		return nil, err
	}
	out := s.listNodes(ctx, st, nodes)
	for of, e := range st.Copies {
		if slices.Contains(nodes, of.Node) {
			out.Copies = addBackgroundCopy(out.Copies, st, of, e.Value)
		}
	}
	slices.SortFunc(out.Copies, compareCopies)
	return out, nil
}

// addBackgroundCopy adds the progress or failure of a background copy to a list.
func addBackgroundCopy(all []*pb.CachedCopy, st *store.State, of store.NodeOf, b *pb.BackgroundCopy) []*pb.CachedCopy {
	i := slices.IndexFunc(all, func(c *pb.CachedCopy) bool { return c.NodeId == of.Node && c.Model == of.Of })
	if i < 0 {
		m := st.Models[of.Of].Value
		i, all = len(all), append(all, &pb.CachedCopy{Node: clusterstate.NodeName(st, of.Node), NodeId: of.Node, Model: of.Of, Name: m.GetName(), TotalBytes: m.GetFileBytes()})
	}
	switch c := all[i]; {
	case c.State == "complete":
	case b.GetError() != "":
		c.State, c.Error = "failed", b.GetError()
	default:
		c.State, c.SecondsLeft = "copying", b.GetCopy().GetLeft().AsDuration().Seconds()
	}
	return all
}

// Delete deletes the selected copies, and continues after a failure.
func (s *fileCacheService) Delete(ctx context.Context, req *pb.DeleteCopiesRequest) (*pb.DeleteCopiesResponse, error) {
	st, nodes, err := s.selectNodes(ctx, req.GetNode())
	if err != nil {
		return nil, err
	}
	if req.GetAll() == (req.GetModel() != "") {
		return nil, toStatus(invalid("name one model, or use --all"))
	}
	list := s.listNodes(ctx, st, nodes)
	if !req.GetAll() {
		if list.Copies, err = selectCopies(list, req.GetModel()); err != nil {
			return nil, err
		}
	}
	slices.SortFunc(list.Copies, compareCopies)
	out := &pb.DeleteCopiesResponse{Problems: list.Problems}
	for _, c := range list.Copies {
		res, err := s.agents.DeleteCopies(ctx, st.Nodes[c.NodeId].Value.GetAddress(), c.NodeId, &pb.DeleteCopiesRequest{Model: c.Model})
		if err != nil {
			out.Problems = append(out.Problems, fmt.Sprintf("cannot delete the copy of %s on %s: %s", c.Name, c.Node, transport.Reason(err)))
			continue
		}
		s.log.Info("cached copy deleted", "model", c.Name, "node", c.Node)
		out.Deleted = append(out.Deleted, res.GetDeleted()...)
	}
	return out, nil
}

// selectCopies returns the copies of the one model that a name or id means.
func selectCopies(list *pb.ListCopiesResponse, ref string) (out []*pb.CachedCopy, err error) {
	for _, c := range list.Copies {
		if naming.Match(c.Name, ref) > 0 || len(ref) >= minCopyIDPrefix && strings.HasPrefix(c.Model, ref) || c.Model == ref {
			if out = append(out, c); c.Model != out[0].Model {
				return nil, toStatus(invalid("%.80q names the copies of different files; use an id, such as %.12s or %.12s", ref, out[0].Model, c.Model))
			}
		}
	}
	if len(out) == 0 && len(list.Problems) == 0 {
		return nil, status.Errorf(codes.NotFound, "there is no cached copy of %.80q; `distorch models copies` lists them", ref)
	}
	return out, nil
}

// selectNodes authorises an operator, and returns the id of the named node, or those of all for "".
func (s *fileCacheService) selectNodes(ctx context.Context, name string) (*store.State, []string, error) {
	if err := requireOperator(ctx); err != nil {
		return nil, nil, toStatus(err)
	}
	st, err := s.reader.read(ctx)
	if err != nil {
		return nil, nil, err
	}
	if name == "" {
		return st, slices.Collect(maps.Keys(st.Nodes)), nil
	}
	n, err := findNode(st, name)
	return st, []string{n.GetId()}, toStatus(err)
}

// listNodes asks nodes for their copies.
func (s *fileCacheService) listNodes(ctx context.Context, st *store.State, nodes []string) *pb.ListCopiesResponse {
	out := &pb.ListCopiesResponse{}
	var mu sync.Mutex
	var group errgroup.Group
	group.SetLimit(maxConcurrentScans)
	for _, id := range nodes {
		group.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, scanTimeout)
			defer cancel()
			n := st.Nodes[id].Value
			res, err := s.agents.ListCopies(ctx, n.GetAddress(), id, &pb.ListCopiesRequest{})
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				out.Problems = append(out.Problems, fmt.Sprintf("cannot list the copies on %s: %s", n.GetName(), transport.Reason(err)))
			}
			for _, c := range res.GetCopies() {
				c.Node, c.NodeId = n.GetName(), id
				out.Copies = append(out.Copies, c)
			}
			return nil
		})
	}
	_ = group.Wait() // the errors are in out
	slices.Sort(out.Problems)
	return out
}

func compareCopies(a, b *pb.CachedCopy) int {
	return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Model, b.Model))
}
