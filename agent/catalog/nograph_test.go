// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"bytes"
	"errors"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// fileWith returns a safetensors file that has a tensor of two elements for each name.
func fileWith(t *testing.T, names ...string) []byte {
	t.Helper()
	var tensors []safetensors.Data
	for _, name := range names {
		tensors = append(tensors, safetensors.FromFloat32s(name, tensor.Shape{2}, []float32{1, 2}))
	}
	var b bytes.Buffer
	if err := safetensors.Encode(&b, tensors, nil); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

func TestFilesOfNoFamily(t *testing.T) {
	dir := t.TempDir()
	put(t, filepath.Join(dir, "ae.safetensors"), fileWith(t, "decoder.conv_in.weight", "decoder.conv_in.bias"))
	put(t, filepath.Join(dir, "empty.safetensors"), fileWith(t))
	put(t, filepath.Join(dir, "gptq.safetensors"), fileWith(t, "model.layers.0.q.qweight"))
	l, err := Scan(Folders{Dirs: []string{dir}})
	if err != nil || l.CountUsable() != 1 || len(l.Entries) != 2 || len(l.Skipped) != 2 {
		t.Fatalf("got %+v, %v", l, err)
	}
	if r := l.Entries[0].Record; len(r.Id) != 64 || r.Name != "ae.safetensors" || r.Parameters != 4 || r.Architecture != "" || r.Graph != nil || r.Weights != nil {
		t.Errorf("record: %v", r)
	}
	if s := l.WithoutGraph()[0]; !s.Unsupported() || !strings.Contains(s.Reason(), "loader nodes in ComfyUI: not supported: this is a VAE") {
		t.Errorf("reason: %s", s.Reason())
	}
	if !strings.Contains(l.Skipped[0].Reason(), "no tensors") || !strings.Contains(l.Skipped[1].Reason(), "GPTQ") || !l.Skipped[1].Other() {
		t.Errorf("skipped: %v", l.Skipped)
	}
}

func TestKindsOfFiles(t *testing.T) {
	dir, raw := t.TempDir(), fileWith(t, "w")
	want := map[string]string{
		"comfy/models/vae/sub/a.sft":              "vae",
		"comfy/models/clip/a.sft":                 "text_encoders",
		"comfy/models/t2i_adapter/a.sft":          "controlnet",
		"comfy/models/checkpoints/vae/a.sft":      "checkpoints",
		"comfy/models/diffusers/flux/unet/a.sft":  "diffusion_models",
		"comfy/models/model_patches/linked/a.sft": "model_patches upscale_models",
		"comfy/models/embeddings/a.sft":           "embeddings",
		"comfy/models/vae_approx/a.sft":           "vae_approx",
		"vae/vae_approx/a.sft":                    "", // Both ComfyUI and models.dirs have this folder.
		"shared/a.sft":                            "clip_vision text_encoders",
		"vae/a.sft":                               "", // The name of a plain folder itself does not count.
		"vae/sd/ControlNet/x/a.sft":               "controlnet",
	}
	for path := range want {
		put(t, filepath.Join(dir, strings.Replace(path, "comfy/models/model_patches/linked", "elsewhere", 1)), raw)
	}
	symlink(t, filepath.Join(dir, "elsewhere"), filepath.Join(dir, "comfy/models/model_patches/linked"))
	symlink(t, filepath.Join(dir, "elsewhere"), filepath.Join(dir, "comfy/models/upscale_models"))
	put(t, filepath.Join(dir, "comfy", extraPaths), []byte("a:\n  clip: ../shared\n  clip_vision: ../shared\n  vae_approx: ../vae/vae_approx\n"))
	l, err := Scan(Folders{Dirs: []string{filepath.Join(dir, "vae")}, ComfyUI: filepath.Join(dir, "comfy")})
	if err != nil {
		t.Fatal(err)
	}
	got := map[string]string{}
	for i, path := range paths(l, dir) {
		got[path] = strings.Join(l.Entries[i].Kinds, " ")
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	files := []Entry{{Kinds: []string{"vae"}}, {Path: "copy"}, {Kinds: []string{"checkpoints", "vae"}}}
	if kinds := Kinds(files, func(path string) bool { return path == "copy" }); !cmp.Equal(kinds, []string{"checkpoints", "vae"}) {
		t.Errorf("with a cached copy: %v", kinds)
	}
	if kinds := Kinds(files, func(string) bool { return false }); kinds != nil {
		t.Errorf("with a file in a plain folder: %v", kinds)
	}
}

func TestScansLimitTheQuickIDsOfOtherFiles(t *testing.T) {
	dir := t.TempDir()
	for _, name := range []string{"a", "b", "c", "sub/c"} {
		put(t, filepath.Join(dir, name+".sft"), fileWith(t, name))
	}
	put(t, filepath.Join(dir, "z.gguf"), model(t))
	c := New(Folders{Dirs: []string{dir}})
	for _, step := range []struct {
		budget *sampleBudget
		want   []string
	}{
		{&sampleBudget{left: 1}, []string{"a.sft", "z.gguf"}},
		{newSampleBudget("c"), []string{"a.sft", "c.sft", "sub/c.sft", "z.gguf"}},
		{newSampleBudget(""), []string{"a.sft", "b.sft", "c.sft", "sub/c.sft", "z.gguf"}},
	} {
		l, err := c.scan(step.budget, nil, func([]file, []string) map[string]bool { return nil })
		if got := paths(l, dir); err != nil || !cmp.Equal(got, step.want) || l.Pending != 5-len(got) || len(l.Skipped) > 0 {
			t.Errorf("got %v, %d pending, %v, %v; want %v", got, l.Pending, l.Skipped, err, step.want)
		}
	}
}

func TestLargestFilesAreHashedOnDemand(t *testing.T) {
	refusal := errors.New("unknown")
	entries := []Entry{{NoGraph: refusal, Stamp: Stamp{Bytes: 7}}, {Stamp: Stamp{Bytes: 100}}, {NoGraph: refusal, Stamp: Stamp{Bytes: 4}}}
	markHashOnDemand(entries, 10)
	if !entries[0].HashOnDemand || entries[1].HashOnDemand || entries[2].HashOnDemand {
		t.Errorf("got %+v", entries)
	}
}

func TestAGrowingFileOfAnUnknownTypeIsNotAnnounced(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a.safetensors")
	raw := bytes.Replace(fileWith(t, "w"), []byte(`"F32"`), []byte(`"F3X"`), 1)
	put(t, path, raw[:len(raw)-1])
	c, err := Open(Folders{Dirs: []string{filepath.Dir(path)}})
	if err != nil {
		t.Fatal(err)
	}
	put(t, path, raw)
	for _, want := range []int{0, 1} {
		if l, _ := c.Look(); len(l.Entries) != want || len(l.Skipped) != 1 || l.Skipped[0].Growing != (want == 0) {
			t.Errorf("got %+v, want %d entries", l, want)
		}
	}
}
