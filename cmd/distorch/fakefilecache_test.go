// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// fakeFileCache has copies on the node laptop. One of them cannot be deleted.
type fakeFileCache struct {
	pb.UnimplementedFileCacheServer
}

func (fakeFileCache) List(_ context.Context, r *pb.ListCopiesRequest) (*pb.ListCopiesResponse, error) {
	if r.Node == "a" {
		return &pb.ListCopiesResponse{}, nil
	}
	return &pb.ListCopiesResponse{Problems: []string{"cannot list the copies on b"}, Copies: []*pb.CachedCopy{
		{Node: "laptop", Model: "0123456789abcdef", Name: "demo.safetensors", State: "copying", TotalBytes: 4e9, CopiedBytes: 1e9, DiskBytes: 1e9, SecondsLeft: 1200},
		{Node: "laptop", Model: "fedcba9876543210", Name: "wan.gguf", State: "failed", TotalBytes: 9e9, Error: "no space"},
	}}, nil
}

func (fakeFileCache) Delete(_ context.Context, r *pb.DeleteCopiesRequest) (*pb.DeleteCopiesResponse, error) {
	out := &pb.DeleteCopiesResponse{Deleted: []*pb.CachedCopy{{Node: r.Node, Name: r.Model, DiskBytes: 1e9}}}
	if r.All && r.Node == "" {
		out.Problems = []string{"a deployment uses wan.gguf"}
	}
	return out, nil
}
