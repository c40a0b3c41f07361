// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/agents"
	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/lru"
	"github.com/distorch/distorch/internal/base/plaintext"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
)

const (
	// holderTimeout is how long one node may take to answer.
	holderTimeout = 20 * time.Second
	// headerCacheBytes limits the encoded size of the cached headers.
	headerCacheBytes = 32 << 20
)

// headerReader reads headers and tensors of model files from the nodes that hold them, and caches the
// headers. It is safe for concurrent use. Its errors are gRPC status errors.
type headerReader struct {
	agents agents.Client
	cache  *lru.Cache[string, *pb.FileHeaderResponse] // by file id
}

func newHeaderReader(client agents.Client) *headerReader {
	return &headerReader{agents: client, cache: lru.New[string, *pb.FileHeaderResponse](0, headerCacheBytes)}
}

// header returns the header of a file. The caller must not modify it. A file's id is a digest of its
// header and of the start of each tensor, so a cached header is never outdated.
func (r *headerReader) header(ctx context.Context, st *store.State, id string) (*pb.FileHeaderResponse, error) {
	if h, ok := r.cache.Get(id); ok {
		return h, nil
	}
	h, err := askHolders(ctx, st, id, &pb.FileHeaderRequest{Model: id}, r.agents.FileHeader)
	if err == nil {
		r.cache.Add(id, h, proto.Size(h))
	}
	return h, err
}

// tensor returns the bytes of a tensor that is not quantised.
func (r *headerReader) tensor(ctx context.Context, st *store.State, id, name string) ([]byte, error) {
	res, err := askHolders(ctx, st, id, &pb.ReadTensorRequest{Model: id, Name: name}, r.agents.ReadTensor)
	return res.GetData(), err
}

// askHolders sends a request to one holder of a file after another, and returns the first answer. A
// request that a holder rejects as invalid is not repeated.
func askHolders[Q, A any](ctx context.Context, st *store.State, id string, req Q, call func(context.Context, string, string, Q) (*A, error)) (*A, error) {
	name := st.Models[id].Value.GetName()
	if st.Models[id].Value == nil {
		return nil, unknownFileID(id)
	}
	var failures []string
	for _, n := range fileHolders(st, id) {
		limited, cancel := context.WithTimeout(ctx, holderTimeout)
		res, err := call(limited, n.GetAddress(), n.GetId(), req)
		cancel()
		switch {
		case err == nil:
			return res, nil
		case ctx.Err() != nil:
			return nil, status.FromContextError(ctx.Err()).Err()
		case status.Code(err) == codes.InvalidArgument:
			return nil, status.Errorf(codes.InvalidArgument, "%s: %s", name, status.Convert(err).Message())
		default:
			failures = append(failures, fmt.Sprintf("%s: %s", n.GetName(), plaintext.Truncate(transport.Reason(err), clusterstate.MaxMessage, "…")))
		}
	}
	if len(failures) == 0 {
		return nil, status.Errorf(codes.NotFound, "no running node has %s; start the node that has it, or put the file into a model folder", name)
	}
	return nil, status.Errorf(codes.Unavailable, "cannot read %s: %s", name, strings.Join(failures, "; "))
}

// unknownFileID returns the error for an id that no file has.
func unknownFileID(id string) error {
	return status.Errorf(codes.NotFound, "no file has the id %.80q; `distorch models` lists the files", id)
}

// fileHolders returns the registered nodes that have a file, sorted by name.
func fileHolders(st *store.State, id string) (out []*pb.NodeRecord) {
	for node, e := range st.Nodes {
		if _, ok := st.Holders[store.NodeOf{Of: id, Node: node}]; ok {
			out = append(out, e.Value)
		}
	}
	slices.SortFunc(out, func(a, b *pb.NodeRecord) int { return strings.Compare(a.GetName(), b.GetName()) })
	return out
}
