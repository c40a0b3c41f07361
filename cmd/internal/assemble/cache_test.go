// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// cacheRig is a cluster with one simulated GPU that holds the demo model once.
type cacheRig struct {
	*testing.T
	conn   *grpc.ClientConn
	agent  *process
	config *config.Config // of the agent
	inputs []*pb.Tensor
}

func newCacheRig(t *testing.T, change ...func(*config.Config)) *cacheRig {
	t.Helper()
	r := &cacheRig{T: t, config: testConfig(t.TempDir())}
	r.conn = operator(t, startCoordinator(t, testConfig(t.TempDir())))
	r.config.Agent.Name, r.config.Agent.Engine = "pc", "native"
	r.config.Agent.Devices = []config.Device{{Name: "sim:0", Memory: 26e6, H2D: 4e8}, {Name: "cpu", Off: true}}
	for _, f := range change {
		f(r.config)
	}
	if err := JoinCluster(testContext(t), openDir(t, r.config.DataDir), token(t, r.conn), "pc"); err != nil {
		t.Fatal(err)
	}
	r.startAgent()
	cond, step := request(t, "large red circle on blue")
	r.inputs = slices.Concat(cond, step)
	return r
}

// startAgent starts the agent without periodic scans of its folders. A scan would detect
// scrambleUnnoticed by the file's change time.
func (r *cacheRig) startAgent() {
	r.Helper()
	dir := openDir(r.T, r.config.DataDir)
	r.agent = start(r.T, "agent pc", func(ctx context.Context, ready func(string)) error {
		return Agent{Config: r.config, Dir: dir, Version: "test", Log: slog.New(slog.DiscardHandler), Measure: rates, LookEvery: time.Hour, Ready: ready}.Run(ctx)
	})
}

// load deploys the demo model as the node pack does.
func (r *cacheRig) load(c *webClient, name string) {
	r.Helper()
	c.json("PUT", "/v1/deployments/"+name, demoSpec())
	if v := c.json("GET", "/v1/deployments/"+name+"?wait=60s", nil); v["state"] != "ready" {
		r.Fatalf("deployment %s: %v", name, v)
	}
}

// step runs a forward and returns its output and the epoch of its plan.
func (r *cacheRig) step(c *webClient, name, run string, step int) (out, epoch string) {
	r.Helper()
	values, answer, err := c.forward(name, tensor.F32, map[string]string{"run": run, "step": strconv.Itoa(step)}, r.inputs...)
	if err != nil {
		r.Errorf("run %s on %s: %v", run, name, err)
	}
	return string(floats(values...)), answer["epoch"]
}

// image makes a run of one step and returns its output.
func (r *cacheRig) image(c *webClient, name string) string {
	r.Helper()
	out, _ := r.step(c, name, "image", 0)
	c.json("DELETE", "/v1/runs/image", nil)
	return out
}

// expect waits until a client sees the deployments in these states and locations.
func (r *cacheRig) expect(c *webClient, want string) {
	r.Helper()
	got, messages := "", []any(nil)
	defer func() {
		if got != want {
			r.Logf("the deployments are %s: %q", got, messages)
		}
	}()
	eventually(r.T, want, func() bool {
		var all []string
		messages = nil
		for _, d := range c.json("GET", "/v1/deployments", nil)["deployments"].([]any) {
			v := d.(map[string]any)
			messages = append(messages, v["message"])
			all = append(all, fmt.Sprintf("%s:%s:%s", v["name"], v["state"], v["location"]))
		}
		got = strings.Join(all, " ")
		return got == want
	})
}

func TestCacheSwitchesModels(t *testing.T) { simulate(t, testCacheSwitchesModels) }

func testCacheSwitchesModels(t *testing.T) {
	dir, path, _ := ownCopy(t)
	r := newCacheRig(t, func(c *config.Config) { c.Models.Dirs = []string{dir} })
	c := newWebClient(t, r.conn, "comfy")
	r.load(c, "a")
	want := r.image(c, "a")
	if plan := c.json("POST", "/v1/plan", demoSpec()); plan["feasible"] != true || strings.Contains(fmt.Sprint(plan["text"]), "beside") {
		t.Errorf("the plan of a loaded model: %v", plan["text"])
	} else if !strings.Contains(fmt.Sprint(plan["text"]), "\nprecision: exact\n") {
		t.Errorf("the plan does not name its precision: %v", plan["text"])
	}
	r.load(c, "demo")
	r.image(c, "demo")
	r.expect(c, "a:evicted:ram demo:ready:gpu")
	if v := c.json("GET", "/v1/deployments/a", nil); !regexp.MustCompile(`^in RAM until its next use: deployment demo needed its memory; [\d.]+ MB of its weights stay on the GPU$`).MatchString(v["message"].(string)) {
		t.Errorf("message: %v", v["message"])
	}

	// Weights that change in the file behind the agent's back show whether it is read again.
	restore := scrambleUnnoticed(t, path)
	if r.image(c, "a") != want {
		t.Error("the model gives another output after its return from RAM")
	}
	r.expect(c, "a:ready:gpu demo:evicted:ram")
	if got, _, err := runForward(t, r.conn); err != nil || string(got) != want {
		t.Errorf("a run over gRPC on an evicted model gives another output, or fails: %v", err)
	}
	restore()

	r.expect(c, "a:evicted:ram demo:ready:gpu")
	if v := c.json("POST", "/v1/free", nil); fmt.Sprint(v) != "map[deferred:[] freed:[a demo]]" { // a retains weights
		t.Errorf("free: %v", v)
	}
	r.expect(c, "a:evicted:ram demo:evicted:ram")
	r.image(c, "a")
	r.agent.stop()
	r.startAgent()
	r.expect(c, "a:evicted:unloaded demo:evicted:unloaded")
	if r.image(c, "demo") != want {
		t.Error("the model gives another output after a restart")
	}
}

func TestCacheEntryGrowsWithoutReading(t *testing.T) { simulate(t, testCacheEntryGrowsWithoutReading) }

// A larger request takes over the weights of an idle entry, whether they are on the GPU or partly in RAM.
func testCacheEntryGrowsWithoutReading(t *testing.T) {
	dir, path, _ := ownCopy(t)
	r := newCacheRig(t, func(c *config.Config) { c.Models.Dirs, c.Agent.Devices[0].Memory = []string{dir}, 30e6 })
	c := newWebClient(t, r.conn, "comfy")
	r.load(c, "a")
	want := r.image(c, "a")
	grow := func(textTokens int64) {
		t.Helper()
		defer scrambleUnnoticed(t, path)()
		before, spec := c.json("GET", "/v1/deployments/a", nil)["generation"], demoSpec()
		spec["workload"] = map[string]int64{"width": 64, "height": 64, "text_tokens": textTokens, "batch": 1}
		if v := c.json("POST", "/v1/deployments", map[string]any{"name": "a", "spec": spec}); v["generation"] == before {
			t.Fatalf("the deployment has not changed: %v", v)
		}
		if r.image(c, "a") != want {
			t.Errorf("the model was read again for %d text tokens", textTokens)
		}
	}
	grow(16)
	r.load(c, "b")
	r.image(c, "b")
	r.expect(c, "a:evicted:ram b:ready:gpu")
	grow(32)
}

func TestCacheRetainsWeightsWithoutRAM(t *testing.T) { simulate(t, testCacheRetainsWeightsWithoutRAM) }

// Two models take turns on a PC whose RAM holds neither. Each keeps its first blocks on the GPU.
func testCacheRetainsWeightsWithoutRAM(t *testing.T) {
	r := newCacheRig(t, func(c *config.Config) { c.Agent.Memory, c.Agent.Devices[0].Memory = 108e6, 30e6 })
	c := newWebClient(t, r.conn, "comfy")
	r.load(c, "a")
	want := r.image(c, "a")
	r.load(c, "b")
	for _, turn := range [][2]string{{"b", "a:evicted:ram b:ready:gpu"}, {"a", "a:ready:gpu b:evicted:ram"}, {"b", "a:evicted:ram b:ready:gpu"}} {
		if r.image(c, turn[0]) != want {
			t.Errorf("%s gives another output", turn[0])
		}
		r.expect(c, turn[1])
	}
	if v := c.json("POST", "/v1/free", nil); fmt.Sprint(v) != "map[deferred:[] freed:[a b]]" {
		t.Errorf("free: %v", v)
	}
}

// scrambleUnnoticed zeroes the second half of a file and keeps its size and time.
func scrambleUnnoticed(t *testing.T, path string) (restore func()) {
	t.Helper()
	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	raw, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	write := func(half []byte) {
		synctest.Wait() // a busy agent could see the file before its time is set back
		f, err := os.OpenFile(path, os.O_WRONLY, 0)
		if err != nil {
			t.Fatal(err)
		}
		_, err = f.WriteAt(half, int64(len(raw)-len(half)))
		if err := errors.Join(err, f.Close(), os.Chtimes(path, info.ModTime(), info.ModTime())); err != nil {
			t.Fatal(err)
		}
	}
	write(make([]byte, len(raw)/2))
	return func() { write(raw[len(raw)/2:]) }
}

func TestCacheClientsTakeTurns(t *testing.T) { simulate(t, testCacheClientsTakeTurns) }

func testCacheClientsTakeTurns(t *testing.T) {
	r := newCacheRig(t)
	den, attic := newWebClient(t, r.conn, "den"), newWebClient(t, r.conn, "attic")
	r.load(den, "a")
	want, epoch := r.step(den, "a", "first", 0)

	attic.json("PUT", "/v1/deployments/b", demoSpec())
	var served sync.WaitGroup
	served.Go(func() {
		if got, _ := r.step(attic, "b", "turn", 0); got != want {
			t.Error("the second client gets another output")
		}
	})
	r.expect(attic, "a:ready:gpu b:waiting:unloaded")
	if v := attic.json("GET", "/v1/deployments/b", nil); v["message"] != "it waits for its turn: deployment a is in use by client den" {
		t.Errorf("message: %v", v["message"])
	}
	if v := attic.json("POST", "/v1/free", map[string]bool{"free_memory": true}); fmt.Sprint(v) != "map[deferred:[a] freed:[]]" {
		t.Errorf("free during a run: %v", v)
	}
	if got, same := r.step(den, "a", "first", 1); got != want || same != epoch {
		t.Errorf("the run was disturbed: epoch %s, then %s", epoch, same)
	}

	// The next run of the first client starts before its last one has ended, and goes second.
	var queued sync.WaitGroup
	queued.Go(func() { r.step(den, "a", "second", 0) })
	r.expect(den, "a:waiting:gpu b:waiting:unloaded")
	den.json("DELETE", "/v1/runs/first", nil)
	served.Wait()
	r.expect(den, "a:waiting:unloaded b:ready:gpu")
	attic.json("DELETE", "/v1/runs/turn", nil)
	queued.Wait()

	// One run with two models does not wait for itself.
	for step, name := range []string{"b", "a", "b"} {
		if got, _ := r.step(den, name, "second", step+1); got != want {
			t.Errorf("step %d of a run with two models gives another output", step+1)
		}
	}
}

func TestCacheEvictionRacesWithRequests(t *testing.T) {
	simulate(t, testCacheEvictionRacesWithRequests)
}

func testCacheEvictionRacesWithRequests(t *testing.T) {
	r := newCacheRig(t)
	c, other := newWebClient(t, r.conn, "comfy"), newWebClient(t, r.conn, "other")
	r.load(c, "a")
	want := r.image(c, "a")
	for round := range 8 {
		var freed sync.WaitGroup
		freed.Go(func() {
			other.json("POST", "/v1/free", map[string]bool{"unload_models": true, "free_memory": round%2 == 0})
		})
		run := fmt.Sprint("run", round)
		first, epoch := r.step(c, "a", run, 0)
		freed.Wait()
		if second, same := r.step(c, "a", run, 1); first != want || second != want || same != epoch {
			t.Errorf("round %d: another output, or an eviction during the run: epoch %s, then %s", round, epoch, same)
		}
		c.json("DELETE", "/v1/runs/"+run, nil)
	}
}

func TestCacheRefusesWhatFitsNowhere(t *testing.T) { simulate(t, testCacheRefusesWhatFitsNowhere) }

func testCacheRefusesWhatFitsNowhere(t *testing.T) {
	r := newCacheRig(t)
	c := newWebClient(t, r.conn, "comfy")
	r.load(c, "a")
	r.image(c, "a")
	spec := demoSpec()
	spec["workload"] = map[string]int64{"width": 4096, "height": 4096, "text_tokens": 5, "batch": 1}
	body, err := json.Marshal(spec)
	if err != nil {
		t.Fatal(err)
	}
	if code, out := c.do("PUT", "/v1/deployments/huge", body); code != http.StatusConflict || !strings.Contains(string(out), " MB") {
		t.Errorf("%d %s", code, out)
	}
	if code, out := c.do("POST", "/v1/free", []byte(`{"unload_models":"yes"}`)); code != http.StatusBadRequest {
		t.Errorf("free with a malformed body: %d %s", code, out)
	}
	c.json("POST", "/v1/free", map[string]bool{"unload_models": false})
	r.expect(c, "a:ready:gpu")

	tooLarge := map[string]int64{"width": 4096, "height": 4096, "text_tokens": 5, "batch": 1}
	if _, err := pb.NewEndpointClient(r.conn).BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "a", Dims: tooLarge}); err == nil {
		t.Error("a run that is too large for the deployment begins")
	}
	if v := c.json("POST", "/v1/free", nil); fmt.Sprint(v) != "map[deferred:[] freed:[a]]" {
		t.Errorf("free after a refused run: %v", v)
	}
}

func TestCacheEvictsAPairAsOne(t *testing.T) { simulate(t, testCacheEvictsAPairAsOne) }

func testCacheEvictsAPairAsOne(t *testing.T) {
	dir := t.TempDir()
	videoFile(t, filepath.Join(dir, "wan_high_noise.safetensors"), 100)
	videoFile(t, filepath.Join(dir, "wan_low_noise.safetensors"), 900)
	r := newCacheRig(t, func(c *config.Config) { c.Models.Dirs = append(c.Models.Dirs, dir) })
	c := newWebClient(t, r.conn, "comfy")
	c.json("PUT", "/v1/deployments/wan", map[string]any{
		"model": "wan_high_noise", "with": "wan_low_noise", "fit": "strict", "dtype": "f32",
		"workload": map[string]int64{"width": 64, "height": 48, "frames": 5, "text_tokens": 6, "batch": 1},
	})
	want := generateVideo(t, r.conn, "wan", "wan.low")
	if !want.After.Plan.ByTurns {
		t.Fatal("the models of the pair do not take turns on the GPU")
	}
	c.json("POST", "/v1/free", nil) // ends the reservation
	r.load(c, "a")
	r.image(c, "a")
	r.expect(c, "a:ready:gpu wan:evicted:ram wan.low:evicted:ram")
	if got := generateVideo(t, r.conn, "wan", "wan.low"); got.Digest != want.Digest || got.Plan.Resumes == 0 {
		t.Errorf("digest %s after the return of epoch %d from RAM, %s before", got.Digest, got.Plan.Resumes, want.Digest)
	}
	r.expect(c, "a:evicted:ram wan:ready:gpu wan.low:ready:gpu")
}
