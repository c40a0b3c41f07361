// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/taehv"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const decoderCase = "../../../model/arch/testdata/golden/taehv/taew2_1"

// A decoder is found in ComfyUI's vae_approx folder, although an earlier release recorded it without a graph.
// It runs on two agents, without timestep or conditioning.
func TestDecoderThroughTheEndpoint(t *testing.T) { simulate(t, testDecoderThroughTheEndpoint) }

func testDecoderThroughTheEndpoint(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	cfg, comfy := testConfig(t.TempDir()), t.TempDir()
	check(os.CopyFS(filepath.Join(comfy, "models", "vae_approx"), os.DirFS(decoderCase)))
	record, err := catalog.Describe(filepath.Join(decoderCase, "model.safetensors"))
	check(err)
	co := startCoordinator(t, cfg)
	cluster, err := co.dir.Cluster()
	check(err)
	st := openState(t, cfg, cluster.Etcd)
	defer st.Close()
	check(store.CreateModels(t.Context(), st, []*pb.ModelRecord{{Id: record.Id, Name: record.Name, FileBytes: record.FileBytes}}))
	conn := operator(t, co)
	for _, name := range []string{"a", "b"} {
		agent := testConfig(t.TempDir())
		agent.Models.Dirs, agent.Models.ComfyUI = nil, comfy
		startAgentWith(t, name, token(t, conn), agent)
	}
	_, err = pb.NewControlClient(conn).Deploy(t.Context(), &pb.DeployRequest{Spec: &pb.DeploymentSpec{
		Name: "demo", Model: "model", Dtype: "f32", Workload: &pb.Workload{Dims: map[string]int64{"width": 16, "height": 8, "frames": 8}},
		Pins: []*pb.Pin{{Node: "a", Blocks: 4}, {Node: "b", FirstBlock: 4, Blocks: 5}},
	}})
	check(err)
	await(t, conn, "the decoder", ready)

	golden, err := safetensors.Open(filepath.Join(decoderCase, "io.safetensors"))
	check(err)
	defer golden.Close()
	web, h := newWebClient(t, conn, "comfy"), causal.Header{Cache: causal.ID{1}}
	input := func(name string, shape tensor.Shape, v []float32) *pb.Tensor {
		return &pb.Tensor{Name: name, Shape: shape, Data: safetensors.FromFloat32s(name, shape, v).Bytes}
	}
	for i := range 3 {
		x, shape, err := golden.Float32s(fmt.Sprintf("forward.%d.x", i))
		check(err)
		h.Reads, h.Commits = h.Commits, causal.ID{1, byte(i)}
		inputs := []*pb.Tensor{input("x", shape, x), input(causal.Input, tensor.Shape{causal.HeaderLength}, h.Encode())}
		if _, _, err := web.forward("demo", tensor.BF16, map[string]string{"run": fmt.Sprint(i)}, inputs...); err == nil || !strings.Contains(err.Error(), "send x as F32") {
			t.Errorf("pixels in bf16: %v", err)
		}
		out, _, err := web.forward("demo", tensor.F32, map[string]string{"run": fmt.Sprint(i)}, inputs...)
		check(err)
		expected, _, err := golden.Float32s(fmt.Sprintf("forward.%d.out", i))
		check(err)
		got, err := taehv.UnpackRGB(out)
		check(err)
		want, _ := taehv.UnpackRGB(expected)
		if !slices.EqualFunc(got, want, func(a, b byte) bool { return max(a, b)-min(a, b) <= 1 }) {
			t.Errorf("chunk %d differs from ComfyUI's by more than one level", i)
		}
		h.Frame += uint32(shape[2])
		h.Committed, h.Past = h.Frame, 1
	}
	if _, err := sampler.NewModel(record); err == nil || !strings.Contains(err.Error(), "model.safetensors is a TAEHV decoder") {
		t.Errorf("sampling a decoder: %v", err)
	}
}

func TestDecoderIsOfferedOnlyAsAVAE(t *testing.T) { simulate(t, testDecoderIsOfferedOnlyAsAVAE) }

func testDecoderIsOfferedOnlyAsAVAE(t *testing.T) {
	conn, cfg := operator(t, startCoordinator(t, testConfig(t.TempDir()))), testConfig(t.TempDir())
	cfg.Models.Dirs = []string{decoderCase}
	startAgentWith(t, "a", token(t, conn), cfg)
	web := newWebClient(t, conn, "comfy")
	web.json("GET", "/v1/files/header?folder=vae&name=model.safetensors", nil)
	for path, want := range map[string]bool{"files?folder=vae": true, "files?folder=diffusion_models": false, "files?folder=checkpoints": false, "models": false} {
		if list := fmt.Sprint(web.json("GET", "/v1/"+path, nil)); strings.Contains(list, "model.safetensors") != want {
			t.Errorf("GET /v1/%s: %s", path, list)
		}
	}
}
