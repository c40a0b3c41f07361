// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/internal/planning"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/placement/planner/advisor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// lateControl is a cluster whose list of nodes times out, and whose models list all their weights.
type lateControl struct {
	Control
}

func (c lateControl) ListModels(ctx context.Context, req *pb.ListModelsRequest) (*pb.ListModelsResponse, error) {
	all, err := c.Control.ListModels(ctx, req)
	for _, m := range all.GetModels() {
		for name := range tiny.Build(arch.Options{}).Weights() {
			m.Record.Weights = append(m.Record.Weights, &pb.WeightEntry{Name: name, Dtype: "BF16"})
		}
	}
	return all, err
}

func (lateControl) ListNodes(context.Context, *pb.ListNodesRequest) (*pb.ListNodesResponse, error) {
	return nil, context.DeadlineExceeded
}

// beginQuestion sends the header of a question, and the first byte of its body.
func (r *rig) beginQuestion(length int) net.Conn {
	r.Helper()
	conn := r.dial()
	if _, err := fmt.Fprintf(conn, "POST /v1/what-if HTTP/1.1\r\nHost: %s\r\nAuthorization: Bearer watch\r\nContent-Length: %d\r\n\r\n{", r.address, length); err != nil {
		r.Fatal(err)
	}
	return conn
}

// whatIfAnswers gets every documented answer of the Planner's routes.
func (r *rig) whatIfAnswers() {
	r.Helper()
	const path = "/v1/what-if"
	const pcs = `"machines":[{"name":"a","gpus":[{"device":"rtx3090"}]},{"name":"b","gpus":[{"device":"rtx3060"}]}]`
	for _, c := range []struct {
		method, path, body string
		status             int
		want               string
	}{
		{"POST", path, `{` + pcs + `}`, 200, `"fits":true`},
		{"POST", path, `{"stage":"splits",` + pcs + `}`, 200, `"ComfyUI alone"`},
		{"POST", path, `{"stage":"networks",` + pcs + `}`, 200, `"2.5 Gbit/s"`},
		{"POST", path, `{"stage":"upgrades",` + pcs + `}`, 200, `"replace_gpu"`},
		{"POST", path, `{"model":"wan2.1-14b","width":3840,"height":2160,` + pcs + `}`, 200, `"shortfall"`},
		{"POST", path, `{"checkpoint":{"name":"a.gguf","size_bytes":99,"parts":[]},` + pcs + `}`, 200, `"read":[{"offset":0,"bytes":99}]`},
		{"POST", path, `{"cluster_model":"gone",` + pcs + `}`, 400, "choose another model"},
		{"POST", path, `{"colour":1}`, 400, "colour"},
		{"GET", path + "/catalogue", "", 200, `"RTX 5060 Ti"`},
		{"GET", path + "/cluster", "", 200, `"machines":[{"name":"a","existing":true`},
		{"GET", path + "/cluster?deployment=nothing", "", 404, "nothing"},
	} {
		if a := r.do("watch", c.method, c.path, []byte(c.body)); a.status != c.status || !strings.Contains(string(a.body), c.want) {
			r.Errorf("%s %s %s: %d %.600s; want %d with %s", c.method, c.path, c.body, a.status, a.body, c.status, c.want)
		}
	}
	if a := r.answer(r.beginQuestion(advisor.MaxQuestionBytes+1), "POST", path); a.status != 413 {
		r.Errorf("a question above the limit: %d", a.status)
	}
	r.whatIfLimits(path)
}

func (r *rig) whatIfLimits(path string) {
	r.Helper()
	other := newRig(r.T, func(c *Config) { c.Control = lateControl{c.Control} })
	other.api = r.api
	if a := other.do("watch", "POST", path, []byte(`{"live":true}`)); a.status != 504 {
		r.Errorf("a question that takes too long: %d %s", a.status, a.body)
	}
	const comparison = "/v1/files/comparison?id=sdxl"
	if a := other.do("run", "GET", comparison, nil); a.status != 504 {
		r.Errorf("a comparison that takes too long: %d %s", a.status, a.body)
	}
	const ownModel = `{"cluster_model":"m1","width":64,"height":64,"machines":[{"name":"a","gpus":[{"device":"rtx3090"}]}]}`
	if a := other.do("watch", "POST", path, []byte(ownModel)); a.status != 200 || !strings.Contains(string(a.body), "--model tiny.safetensors") {
		r.Errorf("a model of the cluster: %d %.600s", a.status, a.body)
	}
	// Of one question more than the limit, exactly one is refused at once. The others wait for their bodies.
	statuses := make(chan string, planning.MaxAdmitted+1)
	for range planning.MaxAdmitted + 1 {
		conn := other.beginQuestion(100)
		defer conn.Close()
		go func() {
			line := make([]byte, len("HTTP/1.1 429"))
			n, _ := conn.Read(line)
			statuses <- string(line[:n])
		}()
	}
	if first := <-statuses; first != "HTTP/1.1 429" {
		r.Errorf("the first answer to too many questions is %q", first)
	}
	if a := other.do("watch", "POST", path, []byte(`{}`)); a.status != 429 || !json.Valid(a.body) {
		r.Errorf("a question beyond the limit: %d %s", a.status, a.body)
	}
	if a := other.do("run", "GET", comparison, nil); a.status != 429 {
		r.Errorf("a comparison beyond the limit: %d %s", a.status, a.body)
	}
}

// gpuControl is a cluster of a fast and a slow PC.
type gpuControl struct{ lateControl }

func (gpuControl) ListNodes(context.Context, *pb.ListNodesRequest) (*pb.ListNodesResponse, error) {
	node := func(name string, flops float64) *pb.NodeStatus {
		gpu := &pb.Device{Name: "cuda:0", Kind: "cuda", MemoryAllocatableBytes: 24e9, HostToDeviceBytesPerSecond: 2e10}
		for _, dtype := range []string{"f32", "bf16", "f16"} {
			gpu.Rates = append(gpu.Rates, &pb.Rates{
				Dtype: dtype, Elements: 1 << 20, LinearFlopsPerSecond: flops, AttentionFlopsPerSecond: flops, ExpandBytesPerSecond: 2e11, ElementwiseBytesPerSecond: 8e11,
			})
		}
		return &pb.NodeStatus{Link: &pb.LinkRecord{NicBytesPerSecond: 1e8}, Record: &pb.NodeRecord{Id: "n-" + name, Name: name, LoadBytesPerSecond: 1e9, Devices: []*pb.Device{gpu}}}
	}
	return &pb.ListNodesResponse{Nodes: []*pb.NodeStatus{node("fast", 3e14), node("slow", 1e13)}}, nil
}

func TestComparisonOfARecordedFile(t *testing.T) {
	r := newRig(t, func(c *Config) { c.Control = gpuControl{lateControl{c.Control}} })
	for query, want := range map[string]string{
		"id=sdxl&comfyui=fast": `"keep_in_comfyui":["text_encoder","diffusion","vae"]`,
		"id=sdxl&comfyui=slow": `{"part":"diffusion","devices":[{"node_name":"fast"`,
		"id=sdxl&comfyui=gone": "choose one of its machines",
		"id=v1&comfyui=fast":   "{}\n",
	} {
		if a := r.do("run", "GET", "/v1/files/comparison?"+query, nil); !strings.Contains(string(a.body), want) {
			t.Errorf("%s: %d %s; want %s", query, a.status, a.body, want)
		}
	}
}

// searchlessControl refuses a status by name, for which a coordinator searches for a faster plan.
type searchlessControl struct{ Control }

func (searchlessControl) Status(_ context.Context, req *pb.StatusRequest) (*pb.StatusResponse, error) {
	if req.GetName() != "" {
		return nil, errors.New("the request would start a search")
	}
	return &pb.StatusResponse{Deployments: []*pb.DeploymentStatus{
		{Spec: &pb.DeploymentSpec{Name: "first", Model: "m1"}}, {Spec: &pb.DeploymentSpec{Name: "second", Model: "m2"}},
	}}, nil
}

func TestClusterQuestionStartsNoSearch(t *testing.T) {
	r := newRig(t, func(c *Config) { c.Control = searchlessControl{c.Control} })
	a := r.do("watch", "GET", "/v1/what-if/cluster?deployment=second", nil)
	if a.status != 200 || !strings.Contains(string(a.body), `"cluster_model":"m2"`) {
		t.Fatalf("%d %.600s", a.status, a.body)
	}
}

// twoCPUs is a cluster without GPUs, whose ComfyUI runs on the second node by name.
type twoCPUs struct{ Control }

func (twoCPUs) ListNodes(context.Context, *pb.ListNodesRequest) (*pb.ListNodesResponse, error) {
	return &pb.ListNodesResponse{Nodes: []*pb.NodeStatus{
		{Record: &pb.NodeRecord{Id: "1", Name: "attic"}},
		{Record: &pb.NodeRecord{Id: "2", Name: "den"}, RunsComfyui: true},
	}}, nil
}

func TestPlannerStartsWithComfyUIsMachine(t *testing.T) {
	r := newRig(t, func(c *Config) { c.Control = twoCPUs{c.Control} })
	if a := r.do("watch", "GET", "/v1/what-if/cluster", nil); !strings.Contains(string(a.body), `"comfyui":"den"`) {
		t.Errorf("want ComfyUI on den: %d %s", a.status, a.body)
	}
}
