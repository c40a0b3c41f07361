// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

type fakeFileCache struct {
	pb.UnimplementedFileCacheServer
}

func (fakeFileCache) List(context.Context, *pb.ListCopiesRequest) (*pb.ListCopiesResponse, error) {
	return &pb.ListCopiesResponse{Copies: []*pb.CachedCopy{
		{Node: "a", Model: "idle", State: "copying", TotalBytes: 10, CopiedBytes: 4, SecondsLeft: 24.2, UsedUnix: 1},
		{Node: "a", Model: "large", State: "failed", Error: "no space"},
	}}, nil
}

func (fakeFileCache) Delete(_ context.Context, r *pb.DeleteCopiesRequest) (*pb.DeleteCopiesResponse, error) {
	switch r.Node + "/" + r.Model {
	case "a/idle":
		return &pb.DeleteCopiesResponse{}, nil
	case "a/used":
		return &pb.DeleteCopiesResponse{Problems: []string{"a deployment uses it"}}, nil
	case "a/two":
		return nil, status.Error(codes.InvalidArgument, "use an id")
	}
	return nil, status.Error(codes.NotFound, "no cached copy")
}

// copyAnswers gets every documented answer of the routes of cached copies.
func (r *rig) copyAnswers() {
	tokens := clients{}
	for _, scope := range []coordinator.Scope{coordinator.ScopeWatch, coordinator.ScopeOperate} {
		tokens[identity.SecretHash(string(scope))] = Client{Name: string(scope), Scopes: []coordinator.Scope{scope}, Expires: time.Now().Add(time.Hour)}
	}
	m := newRig(r.T, func(cfg *Config) { cfg.Dashboard.FileCache, cfg.Clients = fakeFileCache{}, tokens })
	m.api = r.api
	expect := func(token, method, path string, want int, text string) {
		if a := m.do(token, method, path, nil); a.status != want || !strings.Contains(string(a.body), text) {
			r.Errorf("%s %s: %d %s, want %d with %q", method, path, a.status, a.body, want, text)
		}
	}
	expect("watch", "GET", "/v1/copies", 200, "copying, 40 %, 25 s left")
	expect("watch", "DELETE", "/v1/machines/a/copies/idle", 403, "operate")
	expect("operate", "DELETE", "/v1/machines/a/copies/idle", 204, "")
	expect("operate", "DELETE", "/v1/machines/a/copies/used", 409, "a deployment uses it")
	expect("operate", "DELETE", "/v1/machines/a/copies/two", 400, "use an id")
	expect("operate", "DELETE", "/v1/machines/b/copies/idle", 404, "no cached copy")
}

func (c *cluster) RequestCopies(ctx context.Context, node string, _ []string) error {
	_, err := c.ReadCopyProgress(ctx, node)
	return err
}

func (*cluster) ReadCopyProgress(_ context.Context, node string) (coordinator.CopyProgress, error) {
	if node == "gone" {
		return coordinator.CopyProgress{}, status.Error(codes.NotFound, "no such node")
	}
	return coordinator.CopyProgress{TotalBytes: 10, CopiedBytes: 4, SecondsLeft: 2, Error: "no space"}, nil
}

// nodeCopyAnswers gets the documented answers of the routes of one node's copies.
func (r *rig) nodeCopyAnswers() {
	for _, c := range []struct {
		token, method, node, body string
		want                      int
	}{
		{"run", "GET", "a", "", 200},
		{"run", "GET", "gone", "", 404},
		{"run", "POST", "a", `{"files":["f"]}`, 403},
		{"all", "POST", "a", `{"files":["f"]}`, 200},
		{"all", "POST", "gone", `{"files":["f"]}`, 404},
		{"all", "POST", "a", `{"files":1}`, 400},
		{"all", "POST", "a", strings.Repeat(" ", maxJSONBody+1), 413},
	} {
		if a := r.do(c.token, c.method, "/v1/nodes/"+c.node+"/copies", []byte(c.body)); a.status != c.want {
			r.Errorf("%s for node %s with %.20s: %d %s, want %d", c.method, c.node, c.body, a.status, a.body, c.want)
		}
	}
}
