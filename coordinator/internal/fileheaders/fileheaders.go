// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package fileheaders reads headers and tensors of model files from the nodes that hold them, and
// caches the headers.
//
// The coordinator imports it.
package fileheaders

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/agents"
	"github.com/distorch/distorch/coordinator/internal/records"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
)

const (
	// holderTimeout is how long one node may take to answer.
	holderTimeout = 20 * time.Second
	// cacheBytes limits the encoded size of the cached headers.
	cacheBytes = 32 << 20
)

// Reader asks the holders of files. It is safe for concurrent use. Its errors are gRPC status errors.
type Reader struct {
	Agents agents.Client

	mu     sync.Mutex
	cached []entry // the least recently used first
}

type entry struct {
	id     string
	header *pb.FileHeaderResponse
	bytes  int
}

// Header returns the header of a file. The caller must not modify it. A file's id is a digest of its
// header and of the start of each tensor, so a cached header is never outdated.
func (r *Reader) Header(ctx context.Context, st *store.State, id string) (*pb.FileHeaderResponse, error) {
	if h := r.lookup(id); h != nil {
		return h, nil
	}
	h, err := askHolders(ctx, st, id, &pb.FileHeaderRequest{Model: id}, r.Agents.FileHeader)
	if err == nil {
		r.add(entry{id, h, proto.Size(h)})
	}
	return h, err
}

// Tensor returns the bytes of a tensor that is not quantised.
func (r *Reader) Tensor(ctx context.Context, st *store.State, id, name string) ([]byte, error) {
	res, err := askHolders(ctx, st, id, &pb.ReadTensorRequest{Model: id, Name: name}, r.Agents.ReadTensor)
	return res.GetData(), err
}

// lookup returns a cached header and marks it as used, or returns nil.
func (r *Reader) lookup(id string) *pb.FileHeaderResponse {
	r.mu.Lock()
	defer r.mu.Unlock()
	i := slices.IndexFunc(r.cached, func(e entry) bool { return e.id == id })
	if i < 0 {
		return nil
	}
	e := r.cached[i]
	r.cached = append(slices.Delete(r.cached, i, i+1), e)
	return e.header
}

// add caches a header, and evicts the least recently used others beyond cacheBytes.
func (r *Reader) add(e entry) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.cached = append(slices.DeleteFunc(r.cached, func(old entry) bool { return old.id == e.id }), e)
	total := 0
	for _, e := range r.cached {
		total += e.bytes
	}
	for total > cacheBytes && len(r.cached) > 1 {
		total -= r.cached[0].bytes
		r.cached = slices.Delete(r.cached, 0, 1)
	}
}

// askHolders sends a request to one holder of a file after another, and returns the first answer. A
// request that a holder rejects as invalid is not repeated.
func askHolders[Q, A any](ctx context.Context, st *store.State, id string, req Q, call func(context.Context, string, string, Q) (*A, error)) (*A, error) {
	name := st.Models[id].Value.GetName()
	if st.Models[id].Value == nil {
		return nil, UnknownID(id)
	}
	var failures []string
	code := codes.FailedPrecondition // until a failure may be temporary
	for _, n := range holders(st, id) {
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
		case status.Code(err) == codes.Unimplemented:
			failures = append(failures, n.GetName()+" runs an older version of distorch, so upgrade it")
		default:
			code = codes.Unavailable
			failures = append(failures, fmt.Sprintf("%s: %s", n.GetName(), records.Truncate(transport.Reason(err), records.MaxMessage)))
		}
	}
	if len(failures) == 0 {
		return nil, status.Errorf(codes.NotFound, "no running node has %s; start the node that has it, or put the file into a model folder", name)
	}
	return nil, status.Errorf(code, "cannot read %s: %s", name, strings.Join(failures, "; "))
}

// UnknownID returns the error for an id that no file has.
func UnknownID(id string) error {
	return status.Errorf(codes.NotFound, "no file has the id %.80q; `distorch models` lists the files", id)
}

// holders returns the registered nodes that have a file, sorted by name.
func holders(st *store.State, id string) (out []*pb.NodeRecord) {
	for node, e := range st.Nodes {
		if _, ok := st.Holders[store.NodeOf{Of: id, Node: node}]; ok {
			out = append(out, e.Value)
		}
	}
	slices.SortFunc(out, func(a, b *pb.NodeRecord) int { return strings.Compare(a.GetName(), b.GetName()) })
	return out
}
