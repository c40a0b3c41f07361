// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/coordinator/web"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/recordedtest"
)

var daySeeds = flag.String("days", "1-4", "the seed of TestDay and TestOperatorDay, or a range such as 1-500")

const promptsPerDay = 12

var (
	dayVideo = wan.Model{Channels: 16, Hidden: 64, Heads: 2, MLP: 256, Context: 1024, Blocks: 4}
	dayImage = flux.Model{Channels: 16, Hidden: 64, Heads: 2, MLP: 256, Context: 32, Vector: 32, Double: 2, Single: 3, Axes: []int64{8, 12, 12}}
)

// TestDay sends a user's prompts to a cluster, with the requests of the node pack. A seed chooses the PCs and
// the edits between the prompts. Every request that fits alone must succeed, equal forwards must give
// bit-identical outputs, and no process may log an error.
func TestDay(t *testing.T) {
	t.Parallel()
	models := writeDayModels(t)
	simulateSeeds(t, func(t *testing.T, seed uint64) { newDay(t, seed, models).run() })
}

// simulateSeeds runs a simulation for each seed of the flag -days.
func simulateSeeds(t *testing.T, day func(t *testing.T, seed uint64)) {
	from, to, _ := strings.Cut(*daySeeds, "-")
	first, firstErr := strconv.ParseUint(from, 10, 32)
	last, lastErr := strconv.ParseUint(cmp.Or(to, from), 10, 32)
	if firstErr != nil || lastErr != nil || first > last {
		t.Fatalf("-days %s: give a seed, or a range such as 1-500", *daySeeds)
	}
	for seed := first; seed <= last; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			simulate(t, func(t *testing.T) { day(t, seed) })
		})
	}
}

func randomTensor(name string, seed uint64, shape ...int64) safetensors.Data {
	n, _ := tensor.Shape(shape).Elements()
	values := sampling.Randn(seed, int(n))
	for i := range values {
		values[i] *= 0.1
	}
	return safetensors.FromFloat32s(name, shape, values)
}

func writeDayModels(t *testing.T) (dir string) {
	dir = t.TempDir()
	video := dayVideo.Build(arch.Options{}).Weights()
	for name, shape := range dayVideo.Names().Shapes {
		if video[name] != nil {
			video[name] = shape
		}
	}
	chain := map[string]tensor.Shape{}
	for _, w := range recordedtest.Weights() {
		chain[w.Name] = w.Shape
	}
	files := map[string]map[string]tensor.Shape{
		"wan_high_noise": video, "wan_low_noise": video, "video": video, "image": dayImage.Build(arch.Options{}).Weights(),
		"unet": chain, "encoder": chain, "vae": chain,
	}
	for i, file := range slices.Sorted(maps.Keys(files)) {
		var all []safetensors.Data
		for k, name := range slices.Sorted(maps.Keys(files[file])) {
			all = append(all, randomTensor(name, uint64(1000*i+k), files[file][name]...))
		}
		metadata := map[string]string{"num_heads": "2", "title": file}
		if file == "image" {
			metadata["axes_dim"] = "8,12,12"
		}
		if err := safetensors.WriteFile(filepath.Join(dir, file+".safetensors"), all, metadata); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

// dayPrompt has the settings of a workflow. Sizes are those of the latent.
type dayPrompt struct {
	model                         string
	width, height, frames, tokens int64
	batch                         int
	lora                          uint64 // 0: none
	strength                      float64
}

// day is a user with a ComfyUI.
type day struct {
	*webClient
	random  *rand.Rand
	runs    int
	outputs sync.Map // by a description of the forward
}

func pick[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }

// failingWriter fails a test with everything that is written to it.
type failingWriter struct{ testing.TB }

func (w failingWriter) Write(p []byte) (int, error) {
	w.Errorf("%s", p)
	return len(p), nil
}

// newDayLogger returns a logger that fails the test with each record of a level or above. With -v and one seed,
// it prints the whole log.
func newDayLogger(t *testing.T, failing slog.Leveler) *slog.Logger {
	log := slog.New(slog.NewTextHandler(failingWriter{t}, &slog.HandlerOptions{Level: failing}))
	if testing.Verbose() && !strings.Contains(*daySeeds, "-") {
		log = slog.New(slog.NewMultiHandler(log.Handler(), slog.NewTextHandler(t.Output(), nil)))
	}
	return log
}

func newDay(t *testing.T, seed uint64, models string) *day {
	r, log := rand.New(rand.NewPCG(seed, 0)), newDayLogger(t, slog.LevelError)
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir()), func(c *Coordinator) { c.Log = log }))
	for i, name := range []string{"den", "attic"}[:1+r.IntN(2)] {
		// An agent reserves 96 MB of RAM and 1 MiB of a GPU. The models have 0.4 to 0.9 MB each.
		cfg := testConfig(t.TempDir())
		cfg.Agent.Memory, cfg.Models.Dirs = 96e6+pick[config.Bytes](r, 3e6, 5e6, 30e6), []string{models}
		cfg.Agent.Devices = []config.Device{{Name: "sim:0", Memory: 1<<20 + pick[config.Bytes](r, 1e6, 1.5e6, 2.2e6, 3e6), H2D: 4e8}, {Name: "cpu", Off: true}}
		if i > 0 && r.IntN(2) == 0 {
			cfg.Models.Dirs = nil
		}
		t.Logf("%s: GPU %v, RAM %v, models %v", name, cfg.Agent.Devices[0].Memory, cfg.Agent.Memory, cfg.Models.Dirs)
		startAgentWith(t, name, token(t, conn), cfg, withDayEngine, func(a *Agent) { a.Log = log.With("agent", name) })
	}
	return &day{webClient: newWebClient(t, conn, "comfy"), random: r}
}

func (d *day) run() {
	r, p := d.random, dayPrompt{}
	edits := []func(){
		func() { p.model = pick(r, "wan_high_noise", "wan_high_noise", "video", "image", "unet") },
		func() { p.width, p.height = pick[int64](r, 2, 4, 6, 12), pick[int64](r, 2, 4, 6, 12) },
		func() { p.frames = pick[int64](r, 1, 2, 3, 5) },
		func() { p.tokens = pick[int64](r, 1, 3, 4, 8, 20) },
		func() { p.batch = pick(r, 1, 1, 2, 4) },
		func() { p.lora, p.strength = pick[uint64](r, 0, 0, 1, 2), pick(r, 0.5, 1) },
	}
	for _, edit := range edits {
		edit()
	}
	var history []dayPrompt
	for range promptsPerDay {
		d.Logf("prompt %+v", p)
		if len(history) == 0 || history[len(history)-1].tokens != p.tokens {
			d.mustSucceed(func(run string) error {
				return d.runRecorded(run, "text_encoder", "encoder", p.tokens, dayPrompt{batch: 1})
			})
		}
		d.mustSucceed(func(run string) error { return d.sample(run, p) })
		d.mustSucceed(func(run string) error { return d.runRecorded(run, "vae", "vae", p.rows(), dayPrompt{batch: 1}) })
		history = append(history, p)
		switch r.IntN(10) {
		case 0:
			d.json("POST", "/v1/free", map[string]bool{"unload_models": true, "free_memory": r.IntN(2) == 0})
		case 1, 2:
			p = pick(r, history...)
		default:
			pick(r, edits...)()
			pick(r, edits...)()
		}
		backoff.Sleep(d.Context(), pick(r, 0, 0, 0, time.Second, 12*time.Second))
	}
	if d.runs == 0 {
		d.Error("no request fitted")
	}
}

func (p dayPrompt) rows() int64 { return p.width * p.height * p.frames / 4 }

// mustSucceed makes one run. It accepts a refusal only if a cluster without deployments refuses the run too.
func (d *day) mustSucceed(request func(run string) error) {
	d.Helper()
	try := func(run string) error {
		defer d.do("DELETE", "/v1/runs/"+run, nil)
		return request(run)
	}
	err := try(fmt.Sprint("run", d.runs))
	if err == nil {
		d.runs++
		return
	}
	for _, v := range d.json("GET", "/v1/deployments", nil)["deployments"].([]any) {
		v := v.(map[string]any)
		d.Logf("deployment %s is %s (%s): %v", v["name"], v["state"], v["location"], v["message"])
		if name := v["name"].(string); !strings.HasSuffix(name, ".low") {
			d.json("DELETE", "/v1/deployments/"+name, nil)
		}
	}
	backoff.Sleep(d.Context(), time.Second)
	if alone := try("alone"); !isTooLarge(err) || !isTooLarge(alone) {
		d.Fatalf("the request failed: %v\nits error on an empty cluster: %v", err, alone)
	}
	d.Logf("the request does not fit alone: %v", err)
}

func isTooLarge(err error) bool {
	e, ok := errors.AsType[*web.Error](err)
	return ok && e.Details["feasible"] == false
}

// post returns the body of a response, or its *web.Error.
func (d *day) post(path string, body []byte) ([]byte, error) {
	code, out := d.do("POST", path, body)
	if code == http.StatusOK {
		return out, nil
	}
	var v struct{ Error web.Error }
	return nil, errors.Join(json.Unmarshal(out, &v), fmt.Errorf("POST %s: %d: %w", path, code, &v.Error))
}

func (d *day) upload(metadata map[string]string, tensors ...safetensors.Data) (digest string) {
	blob := recordedtest.Encode(d, metadata, tensors...)
	digest = digestOf(blob)
	if code, _ := d.do("HEAD", "/v1/blobs/"+digest, nil); code != http.StatusOK {
		if code, out := d.do("PUT", "/v1/blobs/"+digest, blob); code >= 300 {
			d.Fatalf("upload: %d %s", code, out)
		}
	}
	return digest
}

// runBatch acquires a deployment, waits until it is ready, and calls forward for all images concurrently.
func (d *day) runBatch(run, name string, spec map[string]any, batch int, forward func(metadata map[string]string) error) error {
	body, _ := json.Marshal(map[string]any{"name": strings.TrimSuffix(name, ".low"), "run": run, "spec": spec})
	if _, err := d.post(fmt.Sprintf("/v1/deployments?ready=%d&expected=%d", batch, 20*batch), body); err != nil {
		return err
	}
	if v := d.json("GET", "/v1/deployments/"+name+"?wait=50s", nil); v["state"] != "ready" {
		return &web.Error{Message: fmt.Sprintf("deployment %s is %s: %s", name, v["state"], v["message"]), Details: map[string]any{"feasible": v["state"] != "infeasible"}}
	}
	if batch > 1 {
		d.json("POST", "/v1/deployments/"+name+"/replicas", map[string]int{"ready": batch, "expected": 20 * batch})
	}
	errs := make([]error, batch)
	var forwards sync.WaitGroup
	for i := range batch {
		forwards.Go(func() {
			errs[i] = forward(map[string]string{"run": run, "branch": strconv.Itoa(i), "deadline_ms": "50000"})
		})
	}
	forwards.Wait()
	return cmp.Or(errs...)
}

// runRecorded runs a recorded model with the batch and the LoRA of p.
func (d *day) runRecorded(run, part, file string, rows int64, p dayPrompt) error {
	id := d.json("GET", "/v1/files/header?folder=diffusion_models&name="+file+".safetensors", nil)["id"].(string)
	g := recordedtest.Chain{File: id, Rows: int(rows), Factor: 1, Strength: p.strength}
	if p.lora > 0 {
		g.LoRA = "blob:" + d.upload(map[string]string{"title": fmt.Sprint(p.lora)}, recordedtest.LoRAWeights()...)
	}
	graph := d.upload(nil, recordedtest.Bytes("graph", g.JSON(d)))
	var inputs []safetensors.Data
	for i, data := range g.Inputs(0) {
		inputs = append(inputs, recordedtest.Bytes(strconv.Itoa(i), data))
	}
	spec := map[string]any{"dtype": "f32", "recorded": map[string]any{"part": part, "graphs": []string{graph}}}
	return d.runBatch(run, file, spec, p.batch, func(metadata map[string]string) error {
		metadata["graph"] = graph
		_, err := d.post("/v1/deployments/"+file+"/recorded", recordedtest.Encode(d, metadata, inputs...))
		return err
	})
}

// sample runs one step of the prompt's model, or of both models of its pair.
func (d *day) sample(run string, p dayPrompt) error {
	workload := map[string]int64{"width": 8 * p.width, "height": 8 * p.height, "text_tokens": p.tokens, "batch": 1, "in_flight": 2}
	spec := map[string]any{"model": p.model + ".safetensors", "workload": workload}
	inputs := []safetensors.Data{safetensors.FromFloat32s("timestep", tensor.Shape{1}, []float32{0.5})}
	names, layer := []string{p.model}, "blocks.1.self_attn.o.weight"
	switch p.model {
	case "unet":
		return d.runRecorded(run, "diffusion", p.model, p.rows(), p)
	case "image":
		layer = "double_blocks.1.img_attn.proj.weight"
		inputs = append(inputs, randomTensor("x", 1, 1, 16, p.height, p.width), randomTensor("context", 2, 1, p.tokens, dayImage.Context), randomTensor("y", 3, 1, dayImage.Vector))
	case "wan_high_noise":
		names, spec["with"] = []string{"wan", "wan.low"}, "wan_low_noise.safetensors"
		fallthrough
	default:
		workload["frames"] = 4*p.frames - 3
		inputs = append(inputs, randomTensor("x", 1, 1, 16, p.frames, p.height, p.width), randomTensor("context", 2, 1, p.tokens, dayVideo.Context))
	}
	loras := ""
	if p.lora > 0 {
		patches := fmt.Sprintf(`[{"key":%q,"type":"lora","alpha":8,"tensors":["up","down"]}]`, layer)
		digest := d.upload(map[string]string{lora.PatchesKey: patches}, randomTensor("up", p.lora, 64, 8), randomTensor("down", p.lora, 8, 64))
		loras = fmt.Sprintf(`[{"digest":%q,"strength":%g}]`, digest, p.strength)
	}
	for _, name := range names {
		err := d.runBatch(run, name, spec, p.batch, func(metadata map[string]string) error {
			metadata["loras"] = loras
			body, err := d.post("/v1/deployments/"+name+"/forward", recordedtest.Encode(d, metadata, inputs...))
			if err != nil {
				return err
			}
			return d.compareOutput(fmt.Sprint(name, workload, loras), body)
		})
		if err != nil {
			return err
		}
		d.do("DELETE", "/v1/runs/"+run, nil) // each model of a pair has its own sampler node
	}
	return nil
}

// compareOutput returns an error if the same forward had another output earlier in the day.
func (d *day) compareOutput(forward string, body []byte) error {
	f, err := safetensors.Parse(bytes.NewReader(body))
	if err != nil {
		return err
	}
	out, _, err := f.Read("out")
	if earlier, _ := d.outputs.LoadOrStore(forward, string(out)); earlier != string(out) {
		return fmt.Errorf("forward %s has another output than earlier, with numerics %q", forward, f.Metadata()["numerics"])
	}
	return err
}
