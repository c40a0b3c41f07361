// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package windows

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"image/png"
	"io"
	"math"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	"golang.org/x/sys/windows"

	"github.com/distorch/distorch/internal/base/child"
	"github.com/distorch/distorch/test/support/cluster"
)

// Neither name fits ASCII, and the second does not fit Python's code page.
const (
	modelName = `Größe 1\shapes.safetensors`
	loraName  = `风格\style.safetensors`
)

const splitEngine = "agent" // in a prompt's history

// findPortable returns the user profile with the portable build, ComfyUI's folder and its Python.
func findPortable(t *testing.T) (profile, dir, python string) {
	profile = filepath.FromSlash(os.Getenv("COMFYUI_PROFILE"))
	if profile == "" {
		t.Fatal("no portable ComfyUI: `make test-windows WINDOWS_TESTS=comfyui COMFYUI_DIR=DIR` creates one")
	}
	dir = filepath.Join(profile, "Downloads", "ComfyUI_windows_portable", "ComfyUI")
	python = filepath.Join(dir, "..", "python_embeded", "python.exe") //nolint:misspell // ComfyUI's spelling
	return profile, dir, python
}

// TestPortableComfyUI sets up two PCs with commands. It writes into the portable build below COMFYUI_PROFILE.
func TestPortableComfyUI(t *testing.T) {
	profile, dir, python := findPortable(t)
	writeModels(t, dir)

	// The first PC must find ComfyUI, its models and its Python. The second has no model files.
	first, second := newMachine(t), newMachine(t)
	first.env = []string{"DISTORCH_AGENT_ENGINE=torch", "USERPROFILE=" + profile}
	second.env = []string{"DISTORCH_AGENT_ENGINE=torch", "DISTORCH_AGENT_TORCH_PYTHON=" + python}
	first.expect(0, filepath.Join(dir, "custom_nodes"), "comfy", "install")
	first.start(upCommand(t)...)
	join := first.joinCommand()
	agent := second.start(join...)
	first.expect(0, "", "token", "create", "--client", "studio", "--out", createParent(t, dir, "user", "distorch.txt"))
	comfy := startComfyUI(t, python, dir, dir)

	demo := comfy.demoPrompt()
	requireRedOnBlue(t, comfy.run(demo))
	first.expect(0, "", "deploy", "split", "--model", "shapes.safetensors", "--workload", "128x128,tokens=5", "--pin", "first=3", "--pin", "second=3", "--wait")
	demo["1"].Inputs["model"] = "split (deployment)"
	requireRedOnBlue(t, comfy.run(demo))

	// sample returns the latent of ComfyUI's own MODEL, or of its recording on the second PC.
	sample := func(model string, loraStrength float64) []byte {
		p := comfy.demoPrompt()
		p["local"] = node{"UNETLoader", inputs{"unet_name": modelName, "weight_dtype": "default"}}
		p["cluster"] = node{"DistorchRunOnCluster", inputs{"model": link("local"), "run_on": "second"}}
		p["1"] = node{"LoraLoaderModelOnly", inputs{"model": link(model), "lora_name": loraName, "strength_model": loraStrength}}
		p["8"] = node{"SaveLatent", inputs{"samples": link("6"), "filename_prefix": "latent"}}
		return comfy.run(p)
	}
	compare := func(loraStrength float64) []byte {
		want := sample("local", loraStrength)
		if !bytes.Equal(sample("cluster", loraStrength), want) {
			t.Errorf("LoRA strength %v: the cluster's latent differs from ComfyUI's", loraStrength)
		}
		return want
	}
	if bytes.Equal(compare(0), compare(1)) {
		t.Error("the LoRA has no effect")
	}
	requireDeploymentOn(first, "second")

	check(t, agent.Kill())
	second.start(join...)
	compare(0.5)

	comfy.requireSplitModelOnlyOnRequest()
}

// requireDeploymentOn checks that a deployment which excludes other nodes has its only stage on the named one.
func requireDeploymentOn(m machine, name string) {
	out, err := m.command(withDeadline(m.t), "status", "-o", "json").Output()
	check(m.t, err)
	var deployments []struct {
		Spec struct{ Excludes []string }
		Plan struct{ Stages []struct{ Node string } }
	}
	check(m.t, json.Unmarshal(out, &deployments))
	for _, d := range deployments {
		if stages := d.Plan.Stages; len(d.Spec.Excludes) > 0 && len(stages) == 1 && stages[0].Node == name {
			return
		}
	}
	m.t.Errorf("no deployment runs only on %s: %+v", name, deployments)
}

func requireRedOnBlue(t *testing.T, file []byte) {
	t.Helper()
	image, err := png.Decode(bytes.NewReader(file))
	check(t, err)
	var red, blue int
	size := image.Bounds().Size()
	for i := range size.X * size.Y {
		switch r, g, b, _ := image.At(i%size.X, i/size.X).RGBA(); {
		case r > g+b:
			red++
		case b > r+g:
			blue++
		}
	}
	if all := size.X * size.Y; red < all/20 || blue < all/3 || red+blue < all*8/10 {
		t.Errorf("want a red circle on blue, but of %d pixels %d are red and %d blue", all, red, blue)
	}
}

// createParent joins the elements of a path, and creates its folder.
func createParent(t *testing.T, elements ...string) string {
	path := filepath.Join(elements...)
	check(t, os.MkdirAll(filepath.Dir(path), 0o700))
	return path
}

// writeModels puts the demo model and a LoRA for its first and last block into a ComfyUI.
func writeModels(t *testing.T, dir string) {
	model, err := os.ReadFile(filepath.Join("..", "..", "demo", "demo.safetensors"))
	check(t, err)
	check(t, os.WriteFile(createParent(t, dir, "models", "diffusion_models", modelName), model, 0o600))
	check(t, os.WriteFile(createParent(t, dir, "models", "loras", loraName), encodeLoRA(), 0o600))
}

// encodeLoRA returns a safetensors file with a LoRA of rank 1.
func encodeLoRA() []byte {
	var data []byte
	tensors := map[string]any{}
	add := func(name string, rows, columns int) {
		start := len(data)
		for i := range rows * columns {
			data = binary.LittleEndian.AppendUint32(data, math.Float32bits(float32(i%7-3)/64))
		}
		tensors["lora_unet_"+name+".weight"] = map[string]any{"dtype": "F32", "shape": []int{rows, columns}, "data_offsets": []int{start, len(data)}}
	}
	const width = 256
	add("double_blocks_0_img_attn_proj.lora_up", width, 1)
	add("double_blocks_0_img_attn_proj.lora_down", 1, width)
	add("single_blocks_3_linear2.lora_up", width, 1)
	add("single_blocks_3_linear2.lora_down", 1, 5*width)
	header, _ := json.Marshal(tensors)
	header = append(header, bytes.Repeat([]byte(" "), 8-len(header)%8)...) // aligns the data
	return slices.Concat(binary.LittleEndian.AppendUint64(nil, uint64(len(header))), header, data)
}

type (
	inputs map[string]any
	prompt map[string]node
	node   struct {
		Class  string `json:"class_type"`
		Inputs inputs `json:"inputs"`
	}
)

func link(id string) []any { return []any{id, 0} }

// comfyUI is a running ComfyUI.
type comfyUI struct {
	t        *testing.T
	process  *child.Process
	dir, url string
}

// startComfyUI runs the portable build until the test ends, and waits until it answers. The wait has no
// deadline but the test's, because a first start writes the bytecode of thousands of modules.
// base has the models, node packs, outputs and settings. In a portable build, it is the checkout.
func startComfyUI(t *testing.T, python, checkout, base string, env ...string) comfyUI {
	address, err := cluster.FreeAddress(t.Context())
	check(t, err)
	host, port, err := net.SplitHostPort(address)
	check(t, err)
	cmd := exec.Command(python, "-s")
	cmd.Dir = filepath.Dir(checkout)
	cmd.Env = append(os.Environ(), "OMP_NUM_THREADS=1", "MKL_CBWR=AUTO,STRICT", "MKL_DYNAMIC=FALSE") // the workers' rounding
	cmd.Env = append(append(cmd.Env, "DISTORCH_LOCAL_NODES=first"), env...)
	cmd.SysProcAttr = &syscall.SysProcAttr{CreationFlags: windows.CREATE_NO_WINDOW} // its own console
	config := cluster.ComfyUIConfig{
		Python: cmd, Checkout: checkout, Port: port, Log: filepath.Join(t.TempDir(), "log"),
		Flags: []string{"--listen", host, "--disable-metadata", "--use-pytorch-cross-attention", "--front-end-root", t.TempDir()},
	}
	if base != checkout {
		config.Base = base
	}
	server, err := cluster.LaunchComfyUI(config)
	check(t, err)
	process := server.Process.Process
	killAtCleanup(t, process)
	check(t, server.AwaitStart(t.Context()))
	return comfyUI{t, process, base, server.URL}
}

// request decodes the response into result unless that is nil, and also returns it.
func (c comfyUI) request(method, path string, body []byte, result any) []byte {
	c.t.Helper()
	request, err := http.NewRequestWithContext(withDeadline(c.t), method, c.url+path, bytes.NewReader(body))
	check(c.t, err)
	request.Header.Set("Content-Type", "application/json")
	response, err := http.DefaultClient.Do(request)
	check(c.t, err)
	defer response.Body.Close()
	raw, err := io.ReadAll(response.Body)
	check(c.t, err)
	if response.StatusCode != http.StatusOK {
		c.t.Fatalf("%s %s: %s: %s", method, path, response.Status, raw)
	}
	if result != nil {
		check(c.t, json.Unmarshal(raw, result))
	}
	return raw
}

// demoPrompt returns the pack's demo with fewer steps. Node 1 loads the model, 6 samples and 8 saves.
func (c comfyUI) demoPrompt() (p prompt) {
	raw, err := os.ReadFile(filepath.Join("..", "..", "comfyui", "example_workflows", "api", "distorch_demo.json"))
	check(c.t, err)
	check(c.t, json.Unmarshal(raw, &p))
	p["6"].Inputs["steps"] = 8
	return p
}

// requireSplitModelOnlyOnRequest checks that the second PC, which has no worker, takes no queued prompt, but obeys "Run on".
func (c comfyUI) requireSplitModelOnlyOnRequest() {
	settings := createParent(c.t, c.dir, "user", "default", "comfy.settings.json")
	stored := `{"distorch.useOtherPCs": true, "distorch.route": "automatic", "distorch.shareSingleImages": false}`
	check(c.t, os.WriteFile(settings, []byte(stored), 0o600))
	unchanged := func(seed int) prompt {
		p := c.demoPrompt()
		p["1"] = node{"UNETLoader", inputs{"unet_name": modelName, "weight_dtype": "default"}}
		p["6"].Inputs["seed"] = seed
		return p
	}
	ids := []string{c.queue(unchanged(0)), c.queue(unchanged(1)), c.queue(unchanged(2))}
	for _, id := range ids {
		requireRedOnBlue(c.t, c.finish(id))
		if got := c.readOrigin(id); got.Route != "here" {
			c.t.Errorf("a queued prompt has the origin %+v, although the second PC has no worker", got)
		}
	}
	id := c.queueOn("second", unchanged(3))
	requireRedOnBlue(c.t, c.finish(id))
	if got := c.readOrigin(id); got.Route == "here" || got.Engine != splitEngine {
		c.t.Errorf("Run on second has the origin %+v, want a split model on that PC", got)
	}
}

// origin says where a sampler has run.
type origin struct {
	Route, Engine string
	GPUs          []string
}

// readOrigin returns the origin of node 6 from the history of a finished prompt.
func (c comfyUI) readOrigin(id string) origin {
	var history map[string]struct {
		Distorch struct{ Samplers map[string]origin }
	}
	c.request(http.MethodGet, "/api/history/"+id, nil, &history)
	return history[id].Distorch.Samplers["6"]
}

// run executes a prompt, and returns the file that its node 8 saved.
func (c comfyUI) run(p prompt) []byte {
	c.t.Helper()
	return c.finish(c.queue(p))
}

func (c comfyUI) queue(p prompt) (id string) {
	c.t.Helper()
	return c.post(map[string]any{"prompt": p})
}

// queueOn queues a prompt as the tab's button "Run on" does.
func (c comfyUI) queueOn(gpu string, p prompt) (id string) {
	c.t.Helper()
	return c.post(map[string]any{"prompt": p, "extra_data": map[string]string{"distorch_run_on": gpu}})
}

func (c comfyUI) post(request map[string]any) (id string) {
	c.t.Helper()
	body, err := json.Marshal(request)
	check(c.t, err)
	var queued struct {
		ID string `json:"prompt_id"`
	}
	c.request(http.MethodPost, "/api/prompt", body, &queued)
	return queued.ID
}

func (c comfyUI) finish(id string) []byte {
	c.t.Helper()
	var body []byte
	var history map[string]struct {
		Outputs map[string]struct{ Images, Latents []struct{ Filename string } }
	}
	await(withDeadline(c.t), c.t, c.process, "a prompt", func() bool {
		body = c.request(http.MethodGet, "/api/history/"+id, nil, &history)
		return len(history) > 0
	})
	saved := history[id].Outputs["8"]
	files := append(saved.Images, saved.Latents...)
	if len(files) != 1 {
		c.t.Fatalf("the prompt saved %d files, want 1: %s", len(files), body)
	}
	content, err := os.ReadFile(filepath.Join(c.dir, "output", files[0].Filename))
	check(c.t, err)
	return content
}
