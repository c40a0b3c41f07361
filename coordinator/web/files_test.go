// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// fileFailures are the ids and names for which the fake catalogue fails.
var fileFailures = map[string]codes.Code{"missing": codes.NotFound, "old": codes.FailedPrecondition, "down": codes.Unavailable, "bad": codes.InvalidArgument}

func (c *cluster) Files(folder string) ([]coordinator.File, error) {
	return []coordinator.File{{ID: "v1", Name: "ae.safetensors", Folder: folder, Bytes: 9}}, status.Error(fileFailures[folder], folder)
}

func (c *cluster) FindFile(ctx context.Context, _, name string) (coordinator.File, error) {
	return c.FileByID(ctx, name)
}

func (c *cluster) FileByID(_ context.Context, id string) (coordinator.File, error) {
	return coordinator.File{ID: id, Name: "ae.safetensors"}, nil
}

func (c *cluster) FileHeader(_ context.Context, id string) (*pb.FileHeaderResponse, error) {
	tensors := []*pb.FileTensor{{Name: "w", Dtype: "Q4_K", Shape: []int64{2, 256}}, {Name: "scalar", Dtype: "U8", Data: []byte{7}}}
	return &pb.FileHeaderResponse{Format: "gguf", Tensors: tensors}, status.Error(fileFailures[id], id)
}

func (c *cluster) FileTensor(_ context.Context, id, name string) ([]byte, error) {
	return []byte(name), status.Error(fileFailures[id], id)
}

// fileAnswers requests every documented status of the file routes.
func (r *rig) fileAnswers() {
	r.Helper()
	for path, want := range map[string]int{
		"?folder=vae": 200, "?folder=bad": 400,
		"/header?id=v1": 200, "/header?folder=vae": 400, "/header?id=missing": 404, "/header?id=old": 409, "/header?id=down": 503,
		"/tensor?id=v1&name=t": 200, "/tensor?id=v1": 400, "/tensor?id=missing&name=t": 404, "/tensor?id=old&name=t": 409, "/tensor?id=down&name=t": 503,
	} {
		if a := r.do("all", "GET", "/v1/files"+path, nil); a.status != want {
			r.Errorf("GET /v1/files%s: %d, want %d: %s", path, a.status, want, a.body)
		}
	}
	release, err := r.server.memory.take("all", r.server.limits.MemoryBytes/2)
	if err != nil {
		r.Fatal(err)
	}
	defer release()
	if a := r.do("all", "GET", "/v1/files/tensor?id=v1&name=t", nil); a.status != 429 {
		r.Errorf("a tensor beyond the client's memory: %d: %s", a.status, a.body)
	}
}

func TestFileRoutes(t *testing.T) {
	r := newRig(t)
	for path, want := range map[string]string{
		"/v1/files?folder=vae": `{"files":[{"id":"v1","name":"ae.safetensors","folder":"vae","bytes":9}]}`,
		"/v1/files/header?folder=vae&name=v1": `{"id":"v1","name":"ae.safetensors","architecture":"","format":"gguf","metadata":{},` +
			`"tensors":[{"name":"w","shape":[2,256],"dtype":"Q4_K"},{"name":"scalar","shape":[],"dtype":"U8","data":"Bw=="}]}`,
		"/v1/files/tensor?id=v1&name=a%2Fb": "a/b",
	} {
		if got := strings.TrimSpace(string(r.do("all", "GET", path, nil).body)); got != want {
			t.Errorf("GET %s:\n got %s\nwant %s", path, got, want)
		}
	}
}

func TestTensorNeedsScopeRecord(t *testing.T) {
	r := newRig(t)
	if a := r.do("run", "GET", "/v1/files/tensor?id=v1&name=t", nil); a.status != 403 || !strings.Contains(string(a.body), "no scope record") {
		t.Errorf("a token with only the scope run gets %d: %s", a.status, a.body)
	}
}
