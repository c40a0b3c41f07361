// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// packed is a worker with our pack, which lists the given models.
func packed(t *testing.T, cfg comfyworker.Config, models ...string) *comfyworker.Worker {
	t.Helper()
	cfg.Classes = mapsWith(cfg.Classes, DefaultLoader, json.RawMessage(strings.Replace(ours,
		`"flux-demo (deployment)", "flux.safetensors", "sd.safetensors", "q.gguf"`, strings.Trim(string(toJSON(models)), "[]"), 1)))
	return scripted(t, cfg)
}

func mapsWith(m map[string]json.RawMessage, name string, v json.RawMessage) map[string]json.RawMessage {
	if m == nil {
		m = map[string]json.RawMessage{}
	}
	m[name] = v
	return m
}

// clustered is a pool that knows the models.
func clustered(t *testing.T, models []Model, workers ...*comfyworker.Worker) *Pool {
	t.Helper()
	p := started(t, Config{Models: func() []Model { return models }}, workers...)
	eventually(t, p, "the models are known", func() bool { p.mu.Lock(); defer p.mu.Unlock(); return len(p.models) == len(models) })
	return p
}

// sentNode is a node as a worker got it.
type sentNode struct {
	Class  string         `json:"class_type"`
	Inputs map[string]any `json:"inputs"`
}

func sentTo(t *testing.T, w *comfyworker.Worker) map[string]sentNode {
	t.Helper()
	all := w.Prompts()
	if len(all) == 0 {
		t.Fatal("the worker got no prompt")
	}
	var out map[string]sentNode
	if err := json.Unmarshal(all[len(all)-1], &out); err != nil {
		t.Fatal(err)
	}
	return out
}

func named(name string) string {
	return strings.ReplaceAll(basic, `"flux.safetensors"`, string(quote(name)))
}

// offeredBy is what a loader's list has for clients.
func offeredBy(t *testing.T, p *Pool, class string) (out []string) {
	t.Helper()
	info, _ := p.ObjectInfo()
	classes, err := parseClasses(objectOf(field(class, info[class])).JSON())
	if err != nil {
		t.Fatal(err)
	}
	for o := range classes[class].inputs["unet_name"].options {
		out = append(out, strings.TrimPrefix(o, "s"))
	}
	slices.Sort(out)
	return out
}

// TestModelsOfOneName: diffusers repositories call every model the same.
func TestModelsOfOneName(t *testing.T) {
	const same = "diffusion_pytorch_model.safetensors"
	files := usual()
	files["UNETLoader.unet_name"] = []string{"wan/" + same, `FLUX\demo.safetensors`, same, "mine/dev.safetensors"}
	w := packed(t, comfyworker.Config{Files: files, Sizes: map[string]int64{same: 5, "mine/dev.safetensors": 7}}, same, "demo.safetensors", "dev.safetensors", "id-krea", "id-flux") // the real node takes ids that it does not list
	p := clustered(t, []Model{
		{ID: "id-krea", File: same, Paths: []string{"/srv/krea/" + same}, Bytes: 9},
		{ID: "id-flux", File: same, Paths: []string{`D:\models\flux\` + same}, Bytes: 9},
		{ID: "id-demo", File: "demo.safetensors", Paths: []string{"/home/a/ComfyUI/models/diffusion_models/FLUX/demo.safetensors"}},
		{ID: "id-dev", File: "dev.safetensors", Paths: []string{"/srv/mine/dev.safetensors"}, Bytes: 8},
	}, w)
	want := []string{`FLUX\demo.safetensors`, "demo.safetensors", "dev.safetensors", same, "flux/" + same, "krea/" + same, "mine/dev.safetensors", "wan/" + same}
	slices.Sort(want)
	if d := cmp.Diff(want, offeredBy(t, p, "UNETLoader")); d != "" {
		t.Errorf("offered: %s", d)
	}
	for name, model := range map[string]string{
		"wan/" + same:           "", // the worker's own
		same:                    "", // of another size than the cluster's
		"mine/dev.safetensors":  "", // the same path, another size
		"krea/" + same:          "id-krea",
		"flux/" + same:          "id-flux",
		`FLUX\demo.safetensors`: "demo.safetensors",
		"FLUX/demo.safetensors": "demo.safetensors",
		"demo.safetensors":      "demo.safetensors",
		"dev.safetensors":       "dev.safetensors",
	} {
		if _, _, err := ran(t, p, prompted(t, "p", named(name))); err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		n := sentTo(t, w)["4"]
		if got, _ := n.Inputs["model"].(string); got != model || model == "" && (n.Class != "UNETLoader" || n.Inputs["unet_name"] != name) {
			t.Errorf("%s: the worker got %+v, want the cluster's %q", name, n, model)
		}
	}
}

func TestShortNameMayMeanAnUnlistedFile(t *testing.T) {
	const short, whole, deployment = "a.safetensors", "old/a.safetensors", "d (deployment)"
	for _, hasUnlisted := range []bool{false, true} {
		w := packed(t, comfyworker.Config{Files: usual()}, deployment, whole, short) // The real loader accepts any name.
		p := clustered(t, []Model{{ID: "id", File: short, Deployment: "d", Paths: []string{"/srv/" + whole}, Names: []string{whole}, MayHaveNamesake: hasUnlisted}}, w)
		for _, name := range []string{short, whole} {
			want := deployment
			if hasUnlisted && name == short {
				want = short
			}
			if _, _, err := ran(t, p, prompted(t, "p", named(name))); err != nil {
				t.Fatal(err)
			}
			if got := sentTo(t, w)["4"].Inputs["model"]; got != want {
				t.Errorf("%s, unlisted files %v: the worker got %v, want %s", name, hasUnlisted, got, want)
			}
		}
	}
}

// TestSlashesOfEachWorker: a workflow from Windows runs on Linux, and back.
func TestSlashesOfEachWorker(t *testing.T) {
	files := usual()
	files["UNETLoader.unet_name"] = []string{`flux\dev.safetensors`}
	w := scripted(t, comfyworker.Config{Files: files})
	if _, _, err := ran(t, started(t, Config{}, w), prompted(t, "p", named("flux/dev.safetensors"))); err != nil {
		t.Fatal(err)
	}
	if n := sentTo(t, w)["4"]; n.Inputs["unet_name"] != `flux\dev.safetensors` {
		t.Errorf("the worker got %+v", n)
	}
}

// patched is basic with a node between loader and sampler.
func patched(class string) string {
	return strings.NewReplacer(`"model": ["4", 0]`, `"model": ["20", 0]`, `"5": {`, `"20": {"class_type": "`+class+`", "inputs": {"model": ["4", 0]}}, "5": {`).Replace(basic)
}

const patcher = `{"input": {"required": {"model": ["MODEL"]}}, "output": ["MODEL"], "output_node": false}`

// TestLoadersThatStay: what the cluster refuses is for a worker that has the file.
func TestLoadersThatStay(t *testing.T) {
	classes := func() map[string]json.RawMessage {
		return map[string]json.RawMessage{
			"ModelMergeSimple": json.RawMessage(patcher), "RescaleCFG": json.RawMessage(patcher),
			"ControlNetApplyAdvanced": json.RawMessage(`{"input": {"required": {"positive": ["CONDITIONING"]}}, "output": ["CONDITIONING", "CONDITIONING"]}`),
		}
	}
	models := []Model{{File: "flux.safetensors"}}
	has := packed(t, comfyworker.Config{Classes: classes()}, "flux.safetensors")
	p := clustered(t, models, has)
	control := strings.NewReplacer(`"positive": ["6", 0]`, `"positive": ["20", 0]`, `"5": {`, `"20": {"class_type": "ControlNetApplyAdvanced", "inputs": {"positive": ["6", 0]}}, "5": {`).Replace(basic)
	for name, tc := range map[string]struct{ prompt, loader string }{
		"a merge":        {patched("ModelMergeSimple"), "UNETLoader"},
		"a ControlNet":   {control, "UNETLoader"},
		"a CFG function": {patched("RescaleCFG"), DefaultLoader},
	} {
		if _, _, err := ran(t, p, prompted(t, "p", tc.prompt)); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if got := sentTo(t, has)["4"].Class; got != tc.loader {
			t.Errorf("%s: loader %s, want %s", name, got, tc.loader)
		}
	}
	files := usual()
	files["UNETLoader.unet_name"] = nil
	lacks := clustered(t, models, packed(t, comfyworker.Config{Files: files, Classes: classes()}, "flux.safetensors"))
	err := lacks.Check(prompted(t, "p", patched("ModelMergeSimple")))
	if !errors.As(err, new(*comfy.NoWorkerError)) || !strings.Contains(err.Error(), "ModelMergeSimple merges weights") || !strings.Contains(err.Error(), "copy the file to a worker") {
		t.Errorf("without the file: %v", err)
	}
}

// TestRefusedWhileRunning: of nodes that are in no list the pack itself says it.
func TestRefusedWhileRunning(t *testing.T) {
	refuse := func(w **comfyworker.Worker) comfyworker.Config {
		return comfyworker.Config{
			Classes: map[string]json.RawMessage{"UnknownPatch": json.RawMessage(patcher)},
			Node: func(_ context.Context, n comfyworker.Node, _ int) error {
				if n.Class == "KSampler" && strings.Contains(string((*w).Prompts()[len((*w).Prompts())-1]), DefaultLoader) {
					return &comfyworker.Exception{Type: "DistorchNeedsLocalModel", Message: "distorch cannot run this on the cluster: the model patch x; remove the node that adds it, or " + localModelAdvice}
				}
				return nil
			},
		}
	}
	models := []Model{{File: "flux.safetensors"}}
	var has, lacks *comfyworker.Worker
	has = packed(t, refuse(&has), "flux.safetensors")
	h, _, err := ran(t, clustered(t, models, has), prompted(t, "p", patched("UnknownPatch")))
	if err != nil || len(has.Prompts()) != 2 || sentTo(t, has)["4"].Class != "UNETLoader" {
		t.Errorf("with the file: %v after %d prompts", err, len(has.Prompts()))
	}
	kinds := h.kinds()
	if n := slices.Index(kinds[1:], "execution_start"); n >= 0 || slices.Contains(kinds, "execution_error 3") || kinds[len(kinds)-1] != "execution_success" {
		t.Errorf("the client hears %v", kinds)
	}
	cfg := refuse(&lacks)
	cfg.Files = usual()
	cfg.Files["UNETLoader.unet_name"] = nil
	lacks = packed(t, cfg, "flux.safetensors")
	_, _, err = ran(t, clustered(t, models, lacks), prompted(t, "p", patched("UnknownPatch")))
	if err == nil || strings.Contains(err.Error(), localModelAdvice) || !strings.Contains(err.Error(), "copy the model's file to a ComfyUI worker") {
		t.Errorf("without the file: %v", err)
	}
}

// TestAnotherContent: where a worker has a file of the model's path and size, the node
// pack compares what is in it.
func TestAnotherContent(t *testing.T) {
	for name, same := range map[string]bool{"the same": true, "another": false} {
		w := scripted(t, comfyworker.Config{
			Classes: map[string]json.RawMessage{DefaultLoader: json.RawMessage(ours)},
			Node: func(_ context.Context, n comfyworker.Node, _ int) error {
				if n.Class == DefaultLoader && (!same || string(n.Inputs["instead_of"]) != `"diffusion_models/flux.safetensors"`) {
					return &comfyworker.Exception{Type: "DistorchNeedsLocalModel", Message: "flux.safetensors of this ComfyUI has other content than the cluster's; " + localModelAdvice}
				}
				return nil
			},
		})
		_, _, err := ran(t, clustered(t, []Model{{File: "flux.safetensors"}}, w), prompted(t, "p", basic))
		if got := sentTo(t, w)["4"].Class == DefaultLoader; err != nil || got != same {
			t.Errorf("%s content: %v, on the cluster: %t", name, err, got)
		}
	}
}

// TestRefusalMark holds the mark against the node pack's sentences, and the list
// against itself.
func TestRefusalMark(t *testing.T) {
	text, err := os.ReadFile("../../../comfyui/split_model/refuse.py")
	if err != nil {
		t.Fatal(err)
	}
	for _, sentence := range []string{"WAY_OUT", "WEIGHTS", "COPY"} {
		_, rest, found := strings.Cut(string(text), "\n"+sentence+" = ")
		if line, _, _ := strings.Cut(rest, "\n"); !found || !strings.Contains(line, localModelAdvice) {
			t.Errorf("comfyui/split_model/refuse.py: %s says nothing of %q", sentence, localModelAdvice)
		}
	}
	for class, want := range map[string]bool{"ModelMergeFlux1": true, "ModelSave": true, "IPAdapterAdvanced": true, "KSampler": false, "LoraLoader": false, "RescaleCFG": false, "ModelSamplingFlux": false} {
		if got := refusalOf(class) != ""; got != want {
			t.Errorf("%s refused: %v", class, got)
		}
	}
}

// TestLoadersOfOtherPacks: what they say of the placement goes to ours, and no worker
// need have those packs.
func TestLoadersOfOtherPacks(t *testing.T) {
	files := usual()
	files["UNETLoader.unet_name"] = nil
	w := packed(t, comfyworker.Config{Files: files}, "flux.safetensors", "q.gguf", "sd.safetensors")
	p := clustered(t, []Model{
		{File: "flux.safetensors"}, {File: "q.gguf"}, {File: "sd.safetensors", Paths: []string{"/m/checkpoints/sd.safetensors"}},
	}, w)
	info, _ := p.ObjectInfo()
	for _, tc := range []struct{ class, inputs, model, allocation, virtual string }{
		{"UnetLoaderGGUF", `"unet_name": "q.gguf"`, "q.gguf", "", "0"},
		{"UnetLoaderGGUFAdvanced", `"unet_name": "q.gguf", "dequant_dtype": "float32"`, "q.gguf", "", "0"},
		{"UNETLoaderMultiGPU", `"unet_name": "flux.safetensors", "device": "cuda:1"`, "flux.safetensors", "", "0"},
		{"UNETLoaderDisTorch2MultiGPU", `"unet_name": "flux.safetensors", "compute_device": "cuda:0", "virtual_vram_gb": 4.5, "donor_device": "cpu", "expert_mode_allocations": ""`, "flux.safetensors", "", "4.5"},
		{"UNETLoaderDisTorch2MultiGPU", `"unet_name": "flux.safetensors", "compute_device": "cuda:0", "virtual_vram_gb": 4.0, "donor_device": "cuda:1"`, "flux.safetensors", "#cuda:0;4;cuda:1", "0"},
		{"UNETLoaderDisTorch2MultiGPU", `"unet_name": "flux.safetensors", "compute_device": "cuda:1", "virtual_vram_gb": 4.0, "expert_mode_allocations": "cuda:0,2.5gb;cpu,*"`, "flux.safetensors", "cuda:0,2.5gb;cpu,*#cuda:1", "0"},
		{"UnetLoaderGGUFDisTorchMultiGPU", `"unet_name": "q.gguf", "device": "cuda:0", "virtual_vram_gb": 2, "use_other_vram": true`, "q.gguf", "", "2"},
		{"CheckpointLoaderSimpleDisTorch2MultiGPU", `"ckpt_name": "sd.safetensors", "virtual_vram_gb": 1`, "sd.safetensors", "", "1"},
		{"CheckpointLoaderAdvancedMultiGPU", `"ckpt_name": "sd.safetensors", "unet_device": "cuda:1", "clip_device": "cpu", "vae_device": "cpu"`, "sd.safetensors", "", "0"},
		{
			"CheckpointLoaderAdvancedDisTorch2MultiGPU", `"ckpt_name": "sd.safetensors", "unet_compute_device": "cuda:0", "unet_virtual_vram_gb": 3, "unet_donor_device": "cuda:1", "unet_expert_mode_allocations": "",
			"clip_compute_device": "cpu", "clip_virtual_vram_gb": 2, "clip_donor_device": "cpu", "clip_expert_mode_allocations": "cpu,*", "vae_device": "cuda:0"`, "sd.safetensors", "#cuda:0;3;cuda:1", "0",
		},
	} {
		if info[tc.class] == nil {
			t.Errorf("%s is not offered", tc.class)
			continue
		}
		prompt := strings.Replace(basic, `"UNETLoader", "inputs": {"unet_name": "flux.safetensors", "weight_dtype": "default"}`, `"`+tc.class+`", "inputs": {`+tc.inputs+`}`, 1)
		if _, _, err := ran(t, p, prompted(t, "p", prompt)); err != nil {
			t.Errorf("%s: %v", tc.class, err)
			continue
		}
		n := sentTo(t, w)["4"]
		got := []any{n.Class, n.Inputs["model"], n.Inputs["allocation"], string(toJSON(n.Inputs["virtual_vram_gb"]))}
		if d := cmp.Diff([]any{DefaultLoader, tc.model, tc.allocation, tc.virtual}, got); d != "" {
			t.Errorf("%s {%s}: %s", tc.class, tc.inputs, d)
		}
	}
	files["UNETLoader.unet_name"] = []string{"mine.safetensors"}
	own := packed(t, comfyworker.Config{Files: files}, "flux.safetensors")
	mine := strings.Replace(basic, `"UNETLoader", "inputs": {"unet_name": "flux.safetensors"`, `"UNETLoaderMultiGPU", "inputs": {"device": "cuda:0", "unet_name": "mine.safetensors"`, 1)
	if _, _, err := ran(t, clustered(t, []Model{{File: "flux.safetensors"}}, own), prompted(t, "p", mine)); err != nil {
		t.Fatal(err)
	}
	if n := sentTo(t, own)["4"]; n.Class != "UNETLoader" || n.Inputs["device"] != nil || n.Inputs["unet_name"] != "mine.safetensors" {
		t.Errorf("a worker's own file: %+v", n)
	}
	bare := started(t, Config{}, scripted(t, comfyworker.Config{}))
	if info, _ := bare.ObjectInfo(); info["UNETLoaderMultiGPU"] != nil {
		t.Error("offered though nothing can load it")
	}
}

// TestWorkersOfTwoReleases: one has a class still, the other what replaced it.
func TestWorkersOfTwoReleases(t *testing.T) {
	w := scripted(t, comfyworker.Config{
		Argv:         []string{"main.py", "--offline", "--enable-manager", "--tls-keyfile", "secret"},
		Classes:      map[string]json.RawMessage{"VAEDecode": json.RawMessage("null"), "Decode": json.RawMessage(`{"input": {"required": {}}, "output": ["IMAGE"]}`)},
		Replacements: json.RawMessage(`{"VAEDecode": [{"new_node_id": "Decode", "old_node_id": "VAEDecode"}], "Gone": [{"new_node_id": "Nowhere"}]}`),
	})
	p := started(t, Config{}, w)
	if err := p.Check(prompted(t, "p", basic)); err != nil {
		t.Error(err)
	}
	if d := cmp.Diff(map[string]comfy.Replacement{"VAEDecode": {Class: "Decode"}}, p.Replacements()); d != "" {
		t.Error(d)
	}
	if d := cmp.Diff([]string{"--offline"}, p.Stats().System.Argv); d != "" {
		t.Errorf("arguments that the page is told: %s", d)
	}
	if flags := string(p.Stats().Features); !strings.Contains(flags, `"local_web_sso":true`) {
		t.Errorf("the worker's feature flags are %q", flags)
	}
}

// TestPlacementsThatAreNotHere: a workflow from a machine with two cards runs on a
// cluster that has none of that name, and one that has no room at all on the worker.
func TestPlacementsThatAreNotHere(t *testing.T) {
	const first = "distorch, deployment studio-flux, step 1: deployment studio-flux"
	said := `"UNETLoaderDisTorch2MultiGPU", "inputs": {"expert_mode_allocations": "cuda:0,6gb;cpu,*", `
	for name, tc := range map[string]struct {
		loader, fault string
		full, lacks   bool // the cluster has no room; the worker has no file
		want          []string
		err           string
	}{
		"no such node": {said, `: allocation "cuda:0,6gb;cpu,*#cuda:0" names no node that is here; say on which (b, den)`, false, false, []string{DefaultLoader, DefaultLoader}, ""},
		"no room":      {said, " fits nowhere: 5.1 GB short", false, false, []string{DefaultLoader, DefaultLoader}, ""},
		"none at all":  {said, " fits nowhere: 5.1 GB short", true, false, []string{DefaultLoader, DefaultLoader, "UNETLoader"}, ""},
		"nothing said": {`"UNETLoader", "inputs": {`, " is infeasible: 5.1 GB short", true, false, []string{DefaultLoader, "UNETLoader"}, ""},
		"no file":      {`"UNETLoader", "inputs": {`, " fits nowhere: 5.1 GB short", true, true, []string{DefaultLoader}, "5.1 GB short"},
	} {
		cfg := comfyworker.Config{Files: usual(), Node: func(_ context.Context, n comfyworker.Node, _ int) error {
			if n.Class == DefaultLoader && (tc.full || string(n.Inputs["allocation"]) != `""`) {
				if strings.HasSuffix(tc.fault, " short") {
					return &comfyworker.Exception{Type: "DistorchNotPlaced", Message: first + tc.fault}
				}
				return &comfyworker.Exception{Type: "DistorchFirstStepFailed", Message: first + tc.fault}
			}
			return nil
		}}
		if tc.lacks {
			cfg.Files["UNETLoader.unet_name"] = nil
		}
		w := packed(t, cfg, "flux.safetensors")
		p := clustered(t, []Model{{File: "flux.safetensors"}}, w)
		prompt := strings.Replace(basic, `"UNETLoader", "inputs": {`, tc.loader, 1)
		h, _, err := ran(t, p, prompted(t, "p", prompt))
		if tc.err == "" && err != nil || tc.err != "" && (err == nil || !strings.Contains(err.Error(), tc.err)) {
			t.Errorf("%s: %v, want %q", name, err, tc.err)
		}
		var loaders []string
		for _, sent := range w.Prompts() {
			var g map[string]struct {
				Class string `json:"class_type"`
			}
			if err := json.Unmarshal(sent, &g); err != nil {
				t.Fatal(err)
			}
			loaders = append(loaders, g["4"].Class)
		}
		if d := cmp.Diff(tc.want, loaders); d != "" || tc.err == "" && slices.Contains(h.kinds(), "execution_error 4") {
			t.Errorf("%s: %s\nthe client hears %v", name, d, h.kinds())
		}
	}
	text, err := os.ReadFile("../../../comfyui/split_model/forwards/runs.py")
	if err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(string(text), `f"distorch, deployment {self.target.part}, step {self.step + 1}: {e}`) {
		t.Error("the node pack words the errors of forwards in another way")
	}
}

// TestManyLoaders: what is asked of each loader is not asked of the whole graph anew.
func TestManyLoaders(t *testing.T) {
	w := packed(t, comfyworker.Config{}, "flux.safetensors")
	p := clustered(t, []Model{{File: "flux.safetensors"}}, w)
	var b strings.Builder
	b.WriteString(strings.TrimSuffix(basic, "}"))
	for i := range 20_000 {
		fmt.Fprintf(&b, `,"u%d":{"class_type":"UNETLoader","inputs":{"unet_name":"flux.safetensors"}},"l%d":{"class_type":"LoraLoaderModelOnly","inputs":{"model":["l%d",0]}}`, i, i, i+1)
	}
	b.WriteString("}")
	g, err := parseGraph([]byte(b.String()))
	if err != nil {
		t.Fatal(err)
	}
	out, _ := p.replaceLoaders(p.liveWorkers()[0], g, replaceWithPlacement)
	if n := out.nodes["u19999"]; n.class != DefaultLoader {
		t.Errorf("the last is %s", n.class)
	}
}
