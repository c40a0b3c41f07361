// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/recordedtest"
)

// pairClient samples with a pair whose models take turns on one GPU, as the node pack does.
type pairClient struct {
	*day
	control pb.ControlClient
	loads   *loadLog
}

// loadLog collects the loads of weights from a JSON log.
type loadLog struct {
	mu  sync.Mutex
	all []loggedLoad
}

type loggedLoad struct {
	Msg, Deployment string
	Epoch           uint64
}

func (l *loadLog) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var e loggedLoad
	if json.Unmarshal(line, &e) == nil && e.Msg == "weights loaded" {
		l.all = append(l.all, e)
	}
	return len(line), nil
}

// find returns the positions of a deployment's loads after an epoch, among all loads.
func (l *loadLog) find(deployment string, after uint64) (positions []int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i, e := range l.all {
		if e.Deployment == deployment && e.Epoch > after {
			positions = append(positions, i)
		}
	}
	return positions
}

func newPairClient(t *testing.T) pairClient {
	loads := &loadLog{}
	log := slog.New(slog.NewMultiHandler(slog.NewTextHandler(t.Output(), nil), slog.NewJSONHandler(loads, nil)))
	conn, cfg := operator(t, startCoordinator(t, testConfig(t.TempDir()), func(c *Coordinator) { c.Log = log })), testConfig(t.TempDir())
	cfg.Models.Dirs = []string{writeDayModels(t)}
	cfg.Agent.Devices = []config.Device{{Name: "sim:0", Memory: 1<<20 + 1.5e6, H2D: 4e8}, {Name: "cpu", Off: true}}
	startAgentWith(t, "den", token(t, conn), cfg, func(a *Agent) { a.Config.Agent.Engine, a.Log = "native", log })
	return pairClient{&day{webClient: newWebClient(t, conn, "comfy")}, pb.NewControlClient(conn), loads}
}

func pairSpec(frames int64) map[string]any {
	return map[string]any{
		"model": "wan_high_noise.safetensors", "with": "wan_low_noise.safetensors",
		"workload": map[string]int64{"width": 16, "height": 16, "frames": 4*frames - 3, "text_tokens": 4, "batch": 1},
	}
}

func (c pairClient) status(name string) *pb.DeploymentStatus {
	c.Helper()
	res, err := c.control.Status(c.Context(), &pb.StatusRequest{Name: name})
	if err != nil {
		c.Fatal(err)
	}
	return res.Deployments[0]
}

// sampleWithLoRA runs one forward with the LoRA of a seed, which it announces under a key of the query.
// It compares the output with earlier ones, and returns the plan.
func (c pairClient) sampleWithLoRA(name, key string, seed uint64, frames int64) *pb.Plan {
	c.Helper()
	const patches = `[{"key":"blocks.1.self_attn.o.weight","type":"lora","alpha":8,"tensors":["up","down"]}]`
	digest := c.upload(map[string]string{lora.PatchesKey: patches}, randomTensor("up", seed, 64, 8), randomTensor("down", seed, 8, 64))
	c.json("POST", "/v1/deployments?"+key+"="+digest, map[string]any{"name": "wan", "run": "run", "spec": pairSpec(frames)})
	c.json("GET", "/v1/deployments/"+name+"?wait=50s", nil)
	metadata := map[string]string{"run": "run", "loras": fmt.Sprintf(`[{"digest":%q,"strength":1}]`, digest)}
	body, err := c.post("/v1/deployments/"+name+"/forward", recordedtest.Encode(c, metadata,
		safetensors.FromFloat32s("timestep", tensor.Shape{1}, []float32{0.5}), randomTensor("x", 1, 1, 16, frames, 2, 2), randomTensor("context", 2, 1, 4, dayVideo.Context)))
	if err == nil {
		err = c.compareOutput(fmt.Sprint(name, seed, frames), body)
	}
	if err != nil {
		c.Fatal(err)
	}
	c.json("DELETE", "/v1/runs/run", nil)
	return c.status(name).Plan
}

func TestPairLoadsWithItsLoRAs(t *testing.T) { simulate(t, testPairLoadsWithItsLoRAs) }

func testPairLoadsWithItsLoRAs(t *testing.T) {
	c := newPairClient(t)
	c.sampleWithLoRA("wan", "loras", 1, 1)
	if at := c.loads.find("wan", 0); !slices.Equal(at, []int{0}) {
		t.Errorf("the first model has the loads %v, want only the first", at)
	}
	if p := c.sampleWithLoRA("wan.low", "second_loras", 2, 1); !p.ByTurns {
		t.Error("the models do not take turns")
	}
	c.sampleWithLoRA("wan", "ignored", 3, 1)
	for _, next := range []struct {
		name, key string
		seed      uint64
	}{{"wan", "loras", 3}, {"wan", "loras", 1}, {"wan.low", "second_loras", 4}} {
		before := c.status(next.name).Plan.Epoch
		c.json("POST", "/v1/free", map[string]bool{"free_memory": true})
		unloaded := c.status(next.name).Plan.Epoch
		p := c.sampleWithLoRA(next.name, next.key, next.seed, 1)
		if p.Epoch != before+2 {
			t.Errorf("%+v: an unload and a load needed %d plans", next, p.Epoch-before)
		}
		if n := len(c.loads.find(next.name, unloaded)); n != 1 || len(p.Loras) != 1 {
			t.Errorf("%+v after an unload: %d loads, %d LoRAs", next, n, len(p.Loras))
		}
	}
	c.sampleWithLoRA("wan.low", "second_loras", 2, 1)

	c.json("POST", "/v1/free", map[string]bool{"free_memory": true})
	body, _ := json.Marshal(map[string]any{"name": "wan", "spec": pairSpec(1)})
	for digest, want := range map[string]int{"style.safetensors": http.StatusBadRequest, strings.Repeat("0", 64): http.StatusOK} {
		if code, out := c.do("POST", "/v1/deployments?loras="+digest, body); code != want {
			t.Errorf("loras=%s: %d %s", digest, code, out)
		}
	}
}

func TestLoadedPairIsPlannedAgain(t *testing.T) { simulate(t, testLoadedPairIsPlannedAgain) }

// A longer video and an operator's deploy both plan a client's pair while it is in the model cache.
func testLoadedPairIsPlannedAgain(t *testing.T) {
	c := newPairClient(t)
	sample := func(frames int64) {
		t.Helper()
		c.sampleWithLoRA("wan", "loras", 1, frames)
		c.sampleWithLoRA("wan.low", "second_loras", 2, frames)
	}
	sample(3)
	sample(5)
	sample(3)
	spec := c.status("wan").Spec
	spec.Workload.Dims["text_tokens"] = 8
	if _, err := c.control.Deploy(t.Context(), &pb.DeployRequest{Spec: spec}); err != nil {
		t.Fatal(err)
	}
	eventually(t, "both models", func() bool { return c.status("wan").Ready && c.status("wan.low").Ready })
}
