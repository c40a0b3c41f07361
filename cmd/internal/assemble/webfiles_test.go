// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"errors"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestFilesOfNoFamily lists, reads and copies files that have no graph.
func TestFilesOfNoFamily(t *testing.T) { simulate(t, testFilesOfNoFamily) }

func testFilesOfNoFamily(t *testing.T) {
	dir, tokeniser := t.TempDir(), bytes.Repeat([]byte("abc"), 1<<19)
	for folder, name := range map[string]string{"vae": "decoder.conv_in.weight", "clip": "spiece_model"} {
		data := safetensors.Data{Entry: safetensors.Entry{Name: name, DType: tensor.U8, Shape: tensor.Shape{int64(len(tokeniser))}}, Bytes: tokeniser}
		if err := os.Mkdir(filepath.Join(dir, folder), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := safetensors.WriteFile(filepath.Join(dir, folder, "model.safetensors"), []safetensors.Data{data}, nil); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(dir, "4x.pth"), []byte("PK\x03\x04\x00\x00archive/data.pkl"), 0o600); err != nil {
		t.Fatal(err)
	}
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	holder, other := testConfig(t.TempDir()), testConfig(t.TempDir())
	holder.Models.Dirs, other.Models.Dirs = []string{dir}, nil
	a := startAgentWith(t, "a", token(t, conn), holder)
	startAgentWith(t, "b", token(t, conn), other)
	web, control := newWebClient(t, conn, "comfy"), pb.NewControlClient(conn)

	id, _ := web.json("GET", "/v1/files/header?folder=text_encoders&name=model.safetensors", nil)["id"].(string)
	for path, want := range map[string]string{
		"/v1/files?folder=text_encoders":                 `{"files":[{"id":"` + id + `","name":"model.safetensors","folder":"text_encoders","bytes":1572952,"holders":["a"]}]}`,
		"/v1/files?folder=fonts":                         `folder \"fonts\" is not known`,
		"/v1/files/header?id=" + id:                      `"tensors":[{"name":"spiece_model","shape":[1572864],"dtype":"U8"}]`,
		"/v1/files/header?folder=vae&name=model":         `"name":"decoder.conv_in.weight"`,
		"/v1/files/header?folder=controlnet&name=model":  "move it to one for controlnet",
		"/v1/files/header?folder=controlnet&name=absent": "put it into ComfyUI's folder models/controlnet",
		"/v1/files/header?folder=upscale_models&name=4x": "run `distorch models convert FILE`",
		"/v1/files/tensor?id=" + id + "&name=absent":     "has no tensor",
		"/v1/models": `{"models":[]}`,
	} {
		if _, body := web.do("GET", path, nil); !strings.Contains(string(body), want) {
			t.Errorf("GET %s: %s, want %s", path, body, want)
		}
	}
	_, err := control.Plan(t.Context(), &pb.PlanRequest{Spec: &pb.DeploymentSpec{Model: "vae/model", Workload: &pb.Workload{Dims: demoDims}}})
	if status.Code(err) != codes.Unimplemented || !strings.Contains(err.Error(), "loader nodes in ComfyUI: not supported: this is a VAE") {
		t.Errorf("a plan for a VAE: %v", err)
	}

	stream, err := control.Fetch(t.Context(), &pb.FetchRequest{Node: "b", Model: "clip/model"})
	for err == nil {
		_, err = stream.Recv()
	}
	a.stop()
	if code, body := web.do("GET", "/v1/files/tensor?id="+id+"&name=spiece_model", nil); code != http.StatusOK || !bytes.Equal(body, tokeniser) {
		t.Errorf("from the copy on b: %d, %.200s; the copy ended with %v", code, body, err)
	}
}

// TestDeletedFileIsNotReplaced deletes files whose names another subfolder has too.
func TestDeletedFileIsNotReplaced(t *testing.T) { simulate(t, testDeletedFileIsNotReplaced) }

func testDeletedFileIsNotReplaced(t *testing.T) {
	dir, names := t.TempDir(), []string{"x.sft", "depth/x.sft", "canny/x.sft"}
	for _, name := range names {
		path := filepath.Join(dir, "checkpoints", name)
		data := safetensors.Data{Entry: safetensors.Entry{Name: name, DType: tensor.U8, Shape: tensor.Shape{1}}, Bytes: []byte{1}}
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), safetensors.WriteFile(path, []safetensors.Data{data}, nil)); err != nil {
			t.Fatal(err)
		}
	}
	conn, cfg := operator(t, startCoordinator(t, testConfig(t.TempDir()))), testConfig(t.TempDir())
	cfg.Models.Dirs = []string{dir}
	startAgentWith(t, "a", token(t, conn), cfg)
	web := newWebClient(t, conn, "comfy")
	for _, name := range []string{names[1], names[0]} {
		header, check := "/v1/files/header?folder=checkpoints&name="+name, "/v1/models/"+url.PathEscape(name)+"/check"
		expect := func(code int, text string) {
			for path, method := range map[string]string{header: "GET", check: "POST", check + "?folder=checkpoints": "POST"} {
				if got, body := web.do(method, path, []byte("{}")); got != code || !strings.Contains(string(body), text) {
					t.Errorf("%s: %d %s, want %d with %s", path, got, body, code, text)
				}
			}
		}
		id, _ := web.json("GET", header, nil)["id"].(string)
		expect(http.StatusOK, id)
		<-time.After(time.Second) // virtual time, in which the leader records the names
		if err := os.Remove(filepath.Join(dir, "checkpoints", name)); err != nil {
			t.Fatal(err)
		}
		expect(http.StatusNotFound, "no running node has it any more")
	}
}
