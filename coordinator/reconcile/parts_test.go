// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
)

// workflowSetup describes a fast PC with 24 GB on its GPU, a weak one with 12 GB, and a workflow. Each part is a FLUX
// model of 0.7 GB and 0.28 GB for each of its blocks.
type workflowSetup struct {
	encoder, diffusion, vae int64   // blocks
	weakFLOPs               float64 // the fast GPU has 150e12
	link                    float64 // bytes per second
	isRecorded              bool    // the diffusion model is recorded
	weakLacksFiles          bool
	objective               placement.ObjectiveKind // of the diffusion model
}

func (s workflowSetup) cluster() *cluster {
	c := newCluster()
	c.snapshot.Models = nil
	blocks := map[string]int64{"text_encoder": s.encoder, "diffusion": s.diffusion, "vae": s.vae}
	for _, part := range []string{"text_encoder", "diffusion", "vae"} {
		f := dev
		f.Double, f.Single = 1, blocks[part]
		c.snapshot.Models = append(c.snapshot.Models, testModel(part, f, tensor.BF16))
	}
	add := func(name string, memory uint64, flops float64) {
		n := c.cacheNode(name, 64e9, memory)
		n.Devices[0].Rates = []Rates{{DType: "bf16", Elements: 1, Linear: flops, Attention: flops, Expand: 5e11, Elementwise: 5e11}}
		n.Link.BytesPerSecond, n.Load = s.link, 3e9
	}
	add("fast", 24e9, 150e12)
	add("weak", 12e9, s.weakFLOPs)
	if s.weakLacksFiles {
		c.snapshot.Holders = slices.DeleteFunc(c.snapshot.Holders, func(h Holder) bool { return h.Node == "n-weak" })
	}
	return c
}

// runPart claims a part as ComfyUI does, and returns whether it had to be loaded. The first claim deploys it.
func (s workflowSetup) runPart(t *testing.T, c *cluster, part string) (wasLoaded bool) {
	t.Helper()
	if c.plan(part) == nil {
		spec := Spec{Name: part, Model: "id-" + part, Workload: Workload{Dims: words(128)}, Split: "layers", Cache: &CacheUse{}}
		if part == "diffusion" {
			spec.Workload.Dims, spec.Objective.Kind = words(1024), s.objective
		}
		if part != "diffusion" || s.isRecorded {
			m := c.snapshot.Models[slices.IndexFunc(c.snapshot.Models, func(m Model) bool { return m.Name == part })]
			spec.Recorded = &Recorded{Part: part, Files: []RecordedFile{{ID: m.ID}}, Model: &m}
		}
		c.deploy(spec)
	}
	wasLoaded = !c.plan(part).hasStages()
	c.claim(part)
	c.step(t)
	if p := c.plan(part); !p.hasStages() {
		t.Fatalf("%s is not placed: %s %+v", part, p.Infeasible, p.Eviction)
	}
	c.room(t)
	return wasLoaded
}

// runPrompt returns the nodes of encoder, diffusion model and VAE. A star marks a part that was loaded from its file,
// and a plus one that returned from RAM.
func (s workflowSetup) runPrompt(t *testing.T, c *cluster) string {
	t.Helper()
	var out []string
	for _, part := range []string{"text_encoder", "diffusion", "vae"} {
		wasLoaded := s.runPart(t, c, part)
		p := c.plan(part)
		text := strings.ReplaceAll(strings.Join(p.nodes(), ","), "n-", "")
		if wasLoaded {
			text += map[bool]string{true: "+", false: "*"}[p.Resumes > 0]
		}
		out = append(out, text)
		c.release(part)
		c.step(t)
	}
	return strings.Join(out, " ")
}

func TestPartsConverge(t *testing.T) {
	t.Parallel()
	const gigabit = 117e6
	for name, c := range map[string]struct {
		setup   workflowSetup
		prompts []string // the last one repeats
		note    string   // of the VAE's plan
	}{
		"all fit": {
			workflowSetup{encoder: 10, diffusion: 40, vae: 1, weakFLOPs: 25e12, link: gigabit},
			[]string{"fast* fast* fast*", "fast fast fast"}, "(all on fast/cuda:0): the parts fit together",
		},
		"the encoder leaves": {
			workflowSetup{encoder: 36, diffusion: 48, vae: 1, weakFLOPs: 25e12, link: gigabit},
			[]string{"fast* fast* fast*", "weak* fast+ fast", "weak fast fast"}, "text encoder on weak/cuda:0; diffusion model and VAE on fast/cuda:0",
		},
		"a recorded diffusion model, and an encoder that is offloaded on the weak GPU": {
			workflowSetup{encoder: 50, diffusion: 48, vae: 1, weakFLOPs: 25e12, link: gigabit, isRecorded: true},
			[]string{"fast* fast* fast*", "weak* fast+ fast", "weak fast fast"}, "where the parts evict each other",
		},
		"the VAE displaces the encoder": {
			workflowSetup{encoder: 24, diffusion: 44, vae: 16, weakFLOPs: 25e12, link: gigabit},
			[]string{"fast* fast* weak*", "fast fast weak"}, "VAE on weak/cuda:0",
		},
		"the weak GPU is too slow": {
			workflowSetup{encoder: 36, diffusion: 48, vae: 1, weakFLOPs: 0.2e12, link: gigabit},
			[]string{"fast* fast* fast*", "fast+ fast+ fast+"}, "other devices are too slow",
		},
		"the weak PC cannot get the files": {
			workflowSetup{encoder: 36, diffusion: 48, vae: 1, weakFLOPs: 25e12, link: gigabit, weakLacksFiles: true},
			[]string{"fast* fast* fast*", "fast+ fast+ fast+"}, "the parts evict each other",
		},
	} {
		t.Run(name, func(t *testing.T) {
			cl := c.setup.cluster()
			for i := range len(c.prompts) + 1 {
				if got, want := c.setup.runPrompt(t, cl), c.prompts[min(i, len(c.prompts)-1)]; got != want {
					t.Fatalf("prompt %d: %s, want %s", i+1, got, want)
				}
			}
			for _, spec := range cl.snapshot.Specs {
				if b := Faster(cl.snapshot, spec.Name); b != nil {
					t.Errorf("%s would be moved to %v: %s", spec.Name, b.Plan.nodes(), b.Plan.Cause)
				}
			}
			if notes := fmt.Sprint(cl.plan("vae").Notes); !strings.Contains(notes, c.note) {
				t.Errorf("the notes %s lack %q", notes, c.note)
			}
		})
	}
}

// With guidance, a plan on both GPUs has a faster step, but it would evict the encoder in every image.
func TestDiffusionModelLeavesTheWeakGPUToTheEncoder(t *testing.T) {
	t.Parallel()
	s := workflowSetup{encoder: 36, diffusion: 48, vae: 1, weakFLOPs: 70e12, link: 3e9, objective: placement.ObjectivePair}
	c := s.cluster()
	s.runPart(t, c, "diffusion")
	if nodes := c.plan("diffusion").nodes(); len(nodes) != 2 {
		t.Fatalf("without other parts, the diffusion model uses only %v", nodes)
	}
	s.encoder = 64
	c = s.cluster()
	for i, want := range []string{"fast* fast* fast*", "weak* fast+ fast", "weak fast fast"} {
		if got := s.runPrompt(t, c); got != want {
			t.Fatalf("prompt %d: %s, want %s: %v", i+1, got, want, c.plan("diffusion").Notes)
		}
	}
	if unused := fmt.Sprint(c.plan("diffusion").Unused); !strings.Contains(unused, "a whole image, with text encoder and VAE, is faster") {
		t.Errorf("unused nodes: %s", unused)
	}
}

func TestPartsOfTwoClientsOverlap(t *testing.T) {
	t.Parallel()
	s := workflowSetup{encoder: 36, diffusion: 48, vae: 1, weakFLOPs: 25e12, link: 117e6}
	c := s.cluster()
	s.runPrompt(t, c)
	s.runPart(t, c, "diffusion")
	s.runPart(t, c, "text_encoder") // while the other client samples
	if got := c.locations(); got != "diffusion=gpu text_encoder=gpu vae=ram" {
		t.Fatalf("locations: %s", got)
	}
	if losses := c.plan("text_encoder").IfLost; len(losses) != 1 || !strings.HasPrefix(losses[0].Consequence, "continues") {
		t.Errorf("the encoder's forecast for a lost node is %+v, but it could run on the fast GPU", losses)
	}
	c.play(t, "-diffusion kill:weak")
	c.release("text_encoder")
	if got, want := s.runPrompt(t, c), "fast fast+ fast+"; got != want {
		t.Errorf("without the weak PC: %s, want %s", got, want)
	}
}

func TestLivePlanForecastsAWholeImage(t *testing.T) {
	t.Parallel()
	c := workflowSetup{encoder: 1, diffusion: 1, vae: 1, weakFLOPs: 25e12, link: 117e6}.cluster()
	params, err := arch.HyperParameters(dev)
	if err != nil {
		t.Fatal(err)
	}
	m := testModel("flux1-dev", dev, tensor.BF16)
	m.Arch, m.Params = dev.Arch(), params
	c.snapshot.Models, c.snapshot.Holders = []Model{m}, []Holder{{Model: m.ID, Node: "n-fast"}}
	for _, name := range []string{"fast", "weak"} {
		d := &c.find(name).Devices[0]
		f32 := d.Rates[0]
		f32.DType = "f32"
		d.Rates, d.Allocatable = append(d.Rates, f32), d.Allocatable+4e9
	}
	spec := Spec{Model: m.ID, Workload: Workload{Dims: words(512)}}
	w := askPlanner(t, c, spec, planner.Options{Verdict: true}, "").Answer.Verdict.Workflow
	if w == nil || w.ComfyUI == nil || !strings.HasPrefix(w.Layout.String(), "text encoder on weak/cuda:0") || w.ImageSeconds >= w.Baseline.ImageSeconds {
		t.Errorf("the whole image is %+v", w)
	}
}
