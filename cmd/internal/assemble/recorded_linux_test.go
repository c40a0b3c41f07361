// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/recordedtest"
)

// recordedCluster is three PyTorch agents, of which a and b have the files of a recorded model,
// and a client of their coordinator.
type recordedCluster struct {
	*webClient
	conn   *grpc.ClientConn
	agents map[string]*child
	files  map[string]string // ids by name
	step   int
}

func newRecordedCluster(t *testing.T) *recordedCluster {
	t.Helper()
	python, models := torchtest.Python(t), t.TempDir()
	for name, tensors := range map[string][]safetensors.Data{"chain": recordedtest.Weights(), "other": append(recordedtest.Weights(), recordedtest.LoRAWeights()...)} {
		if err := safetensors.WriteFile(filepath.Join(models, name+".safetensors"), tensors, nil); err != nil {
			t.Fatal(err)
		}
	}
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	c := &recordedCluster{webClient: newWebClient(t, conn, "comfy"), conn: conn, agents: map[string]*child{}, files: map[string]string{}}
	for name, dirs := range map[string][]string{"a": {models}, "b": {models}, "c": nil} {
		c.agents[name] = spawn(t, childSpec{Agent: name, Token: token(t, conn), DataDir: t.TempDir(), Python: python, Models: dirs}, (*exec.Cmd).Start)
	}
	for _, agent := range c.agents {
		agent.await("ready")
	}
	for _, name := range []string{"chain", "other"} {
		c.files[name] = c.json("GET", "/v1/files/header?folder=diffusion_models&name="+name+".safetensors", nil)["id"].(string)
	}
	return c
}

// upload sends a blob and returns its digest.
func (c *recordedCluster) upload(tensors ...safetensors.Data) string {
	c.Helper()
	blob := recordedtest.Encode(c, nil, tensors...)
	if code, out := c.do("PUT", "/v1/blobs/"+digestOf(blob), blob); code >= 300 {
		c.Fatalf("upload: %d %s", code, out)
	}
	return digestOf(blob)
}

// acquire has the deployment demo admit a graph, and waits until it is ready.
func (c *recordedCluster) acquire(g recordedtest.Chain) {
	c.Helper()
	graphs := []string{c.upload(recordedtest.Bytes("graph", g.JSON(c)))}
	spec := map[string]any{"dtype": "f32", "recorded": map[string]any{"part": "diffusion", "graphs": graphs}}
	if v := c.json("POST", "/v1/deployments", map[string]any{"name": "demo", "run": "r", "spec": spec}); v["name"] != "demo" {
		c.Fatalf("the deployment is %v", v)
	}
	c.awaitCurrent()
}

func (c *recordedCluster) awaitCurrent() *pb.DeploymentStatus {
	c.Helper()
	return await(c, c.conn, "the plan of the spec", func(s *pb.DeploymentStatus) bool {
		return s.Ready && s.Plan.Generation == s.Spec.Generation && s.Plan.DeploymentId == s.Spec.Id
	})
}

// place deploys the recorded model again, as an operator who chooses its placement.
func (c *recordedCluster) place(allocation string, pins ...*pb.Pin) *pb.Plan {
	c.Helper()
	spec := proto.CloneOf(c.awaitCurrent().Spec)
	spec.Allocation, spec.Pins = allocation, pins
	if _, err := pb.NewControlClient(c.conn).Deploy(c.Context(), &pb.DeployRequest{Spec: spec}); err != nil {
		c.Fatal(err)
	}
	return c.awaitCurrent().Plan
}

// send runs a forward whose second input is kept. It returns the status and the body of the answer.
func (c *recordedCluster) send(g recordedtest.Chain, inputs [][]byte) (int, []byte) {
	c.Helper()
	c.step++
	metadata := map[string]string{
		"run": "r", "step": strconv.Itoa(c.step), "graph": c.upload(recordedtest.Bytes("graph", g.JSON(c))),
		"kept": fmt.Sprintf(`{"1":%q}`, c.upload(recordedtest.Bytes("data", inputs[1]))),
	}
	return c.do("POST", "/v1/deployments/demo/recorded", recordedtest.Encode(c, metadata, recordedtest.Bytes("0", inputs[0]), recordedtest.Bytes("2", inputs[2])))
}

// compute runs a forward, compares its first output with the reference, and returns the bytes of
// both outputs and the answer's metadata.
func (c *recordedCluster) compute(g recordedtest.Chain, seed int) ([]byte, map[string]string) {
	c.Helper()
	code, body := c.send(g, g.Inputs(seed))
	f, err := safetensors.Parse(bytes.NewReader(body))
	if code != http.StatusOK || err != nil {
		c.Fatalf("forward: %d %.1000s", code, body)
	}
	var out []byte
	for _, name := range []string{"0", "1"} {
		data, _, err := f.Read(name)
		if err != nil || len(data) != 4*g.Rows*recordedtest.Width {
			c.Fatalf("output %s has %d bytes: %v", name, len(data), err)
		}
		out = append(out, data...)
	}
	got := make([]float32, len(out)/8)
	if err := tensor.ToF32(got, out[:len(out)/2], tensor.F32); err != nil {
		c.Fatal(err)
	}
	if off := distance(got, g.Expect(seed)); !(off < 1e-4) {
		c.Fatalf("the output differs from the reference by %.3g", off)
	}
	return out, f.Metadata()
}

// expectError runs a forward that must fail with a code and a message that contains text.
func (c *recordedCluster) expectError(what string, g recordedtest.Chain, inputs [][]byte, code, text string) {
	c.Helper()
	_, body := c.send(g, inputs)
	var v struct {
		Error struct{ Code, Message string }
	}
	if err := json.Unmarshal(body, &v); err != nil || v.Error.Code != code || !strings.Contains(v.Error.Message, text) {
		c.Errorf("%s: got %.500q, want %s with %q", what, body, code, text)
	}
	c.Logf("%s: %s", what, v.Error.Message)
}

// TestRecordedModelOnPyTorch follows a recorded graph from the HTTP route to the workers.
func TestRecordedModelOnPyTorch(t *testing.T) {
	c := newRecordedCluster(t)
	g := recordedtest.Chain{File: c.files["chain"], Rows: 8, Factor: 1.5}
	c.acquire(g)
	want, _ := c.compute(g, 0)
	expectSame := func(what string) map[string]string {
		t.Helper()
		got, metadata := c.compute(g, 0)
		if !bytes.Equal(got, want) {
			t.Errorf("%s: the output differs from that of one agent", what)
		}
		return metadata
	}

	phase(t, "a merged LoRA replaces a weight, and the next plan gets the original back", func(*testing.T) {
		with := g
		with.LoRA = "blob:" + c.upload(recordedtest.LoRAWeights()...)
		c.expectError("a new LoRA", with, g.Inputs(0), "unplaced", "which the deployment does not have")
		c.acquire(with)
		first, _ := c.compute(with, 0)
		for _, with.Strength = range []float64{0.5, 0} {
			c.acquire(with)
			if got, _ := c.compute(with, 0); bytes.Equal(got, first) != (with.Strength == 0) {
				t.Errorf("strength %v: only the first strength must give the first output", with.Strength)
			}
		}
		c.acquire(g)
		expectSame("after a LoRA")
	})
	phase(t, "an evicted model returns", func(*testing.T) {
		c.json("DELETE", "/v1/runs/r", nil)
		if freed := c.json("POST", "/v1/free", nil)["freed"].([]any); len(freed) != 1 {
			t.Errorf("freed: %v", freed)
		}
		expectSame("after an eviction")
	})
	phase(t, "offloaded blocks", func(*testing.T) {
		if p := c.place("a/cpu,40%;c/cpu,60%#a/cpu"); !strings.Contains(tiersOf(p), "remote c") {
			t.Errorf("the tiers are %s", tiersOf(p))
		}
		expectSame("offloaded")
		refuseBadGraphs(c, g, expectSame)
	})
	phase(t, "three stages, one on a node without the file", func(*testing.T) {
		if p := c.place("", &pb.Pin{Node: "a", Blocks: 2}, &pb.Pin{Node: "c", FirstBlock: 2, Blocks: 2}, &pb.Pin{Node: "b", FirstBlock: 4, Blocks: 2}); len(p.Stages) != 3 {
			t.Fatalf("the plan has %d stages", len(p.Stages))
		}
		expectSame("three stages")
		refuseBadGraphs(c, g, expectSame)
	})
	phase(t, "graph, size and kept input differ in every step", func(*testing.T) {
		for i := range 70 { // more than the runs that a stage accepts
			c.compute(recordedtest.Chain{File: g.File, Rows: 1 + i%g.Rows, Factor: 1 + float64(i)/64}, i)
		}
	})
	phase(t, "a second coordinator relays to the one that drives the stages", func(*testing.T) {
		conn := operator(t, startAnotherCoordinator(t, c.conn))
		second := &recordedCluster{webClient: newWebClient(t, conn, "second"), conn: conn, files: c.files}
		expectSame("at the first coordinator")
		if got, _ := second.compute(g, 0); !bytes.Equal(got, want) {
			t.Error("the second coordinator gives another output")
		}
		refuseBadGraphs(second, g, expectSame)
	})
	phase(t, "only recorded graphs run", func(*testing.T) {
		_, _, err := runForward(t, c.conn)
		expectError(t, err, "only ComfyUI can run")
	})
	phase(t, "an agent is killed in the middle of a run", func(*testing.T) {
		lost := c.place("").Stages[0].NodeName
		before := expectSame("before the loss")
		c.agents[lost].kill() // its plan remains until the next forward has failed there
		if after := expectSame("after the loss"); after["epoch"] == before["epoch"] || after["attempt"] == "1" || after["class"] != before["class"] || !strings.Contains(after["class"], "/recorded") {
			t.Errorf("the answer had %v and has %v", before, after)
		}
	})
}

// refuseBadGraphs checks that bad graphs are refused, and that the plan then still computes.
func refuseBadGraphs(c *recordedCluster, g recordedtest.Chain, expectSame func(string) map[string]string) {
	c.Helper()
	h := recordedtest.Layout(g.Rows, recordedtest.Width)
	arg := recordedtest.Tensor(h)
	endingWith := func(call map[string]any) recordedtest.Chain {
		bad := g
		bad.Extra = call
		return bad
	}
	const far = 1 << 20 // elements
	outside := recordedtest.View("as_strided.default", []any{h[0], h[1], h[2], far}, arg, h[1], h[2], far)
	disguised := recordedtest.View("as_strided.default", h, arg, h[1], h[2], far)
	foreign := g
	foreign.File = c.files["other"]
	farIndex := slices.Clone(g.Inputs(0))
	binary.LittleEndian.PutUint64(farIndex[2], 1<<40)
	epoch := expectSame("before bad graphs")["epoch"]
	for what, bad := range map[string]struct {
		graph      recordedtest.Chain
		inputs     [][]byte
		code, text string
	}{
		"an operation that is not allowed": {endingWith(recordedtest.Call("bernoulli.default", h, arg)), g.Inputs(0), "bad_request", "not among the allowed"},
		"a view outside its memory":        {endingWith(outside), g.Inputs(0), "bad_request", "outside its memory"},
		"such a view with a false layout":  {endingWith(disguised), g.Inputs(0), "bad_request", "as_strided"},
		"a false shape":                    {endingWith(recordedtest.Call("tanh.default", recordedtest.Layout(g.Rows, 2), arg)), g.Inputs(0), "bad_request", "the graph states the result"},
		"an index out of range":            {g, farIndex, "bad_request", "outside the range"},
		"a weight of another deployment":   {foreign, g.Inputs(0), "unplaced", "which the deployment does not have"},
	} {
		c.expectError(what, bad.graph, bad.inputs, bad.code, bad.text)
		if next := expectSame("after " + what); next["epoch"] != epoch || next["attempt"] != "1" {
			c.Errorf("after %s, the answer has %v", what, next)
		}
	}
}
