// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"testing"
)

func TestEveningOnTwoPCs(t *testing.T) {
	t.Parallel()
	scenes := []struct {
		name                        string
		prompts                     int
		hasNewTexts, usesOtherModel bool
		pause, minGain              float64 // the pause before it lets the copies finish
	}{
		{name: "first image", prompts: 1, hasNewTexts: true},
		{name: "edited prompt", prompts: 1, hasNewTexts: true},
		{name: "edited prompt after the copy", prompts: 1, hasNewTexts: true, pause: 600},
		{name: "Run x4", prompts: 4, minGain: 1.25},
		{name: "Run x8", prompts: 8, minGain: 1.75},
		{name: "Run x8 with new texts", prompts: 8, hasNewTexts: true, minGain: 1.75},
		{name: "edited prompt after a queue", prompts: 1, hasNewTexts: true},
		{name: "another model", prompts: 1, hasNewTexts: true, usesOtherModel: true},
		{name: "its queue", prompts: 4, hasNewTexts: true, usesOtherModel: true, pause: 600, minGain: 1.25},
		{name: "back", prompts: 1, hasNewTexts: true},
	}
	for model, other := range map[string]string{"klein": "z-image", "z-image": "sdxl", "wan": "klein", "sdxl": "klein"} {
		t.Run(model, func(t *testing.T) {
			t.Parallel()
			play := func(h *household) (seconds []float64) {
				templates := map[bool]template{false: h.addTemplate(model), true: h.addTemplate(other)}
				for _, s := range scenes {
					t.Logf("%s on %d PCs", s.name, len(h.snapshot.Nodes))
					h.advance(h.now + s.pause)
					waits := h.waits
					seconds = append(seconds, h.run(templates[s.usesOtherModel], s.prompts, s.hasNewTexts))
					if s.prompts == 8 && h.waits > waits {
						t.Errorf("%s: %d plans waited for another run", s.name, h.waits-waits)
					}
				}
				return seconds
			}
			one, two := play(newHousehold(t, "den")), play(newHousehold(t, "den", "attic"))
			for i, s := range scenes {
				gain := one[i] / two[i]
				t.Logf("%s, %s: %.1f s on one PC and %.1f s on two, a gain of %.2f", model, s.name, one[i], two[i], gain)
				if want := max(s.minGain, 1/1.05); gain < want {
					t.Errorf("%s: want a gain of %.2f", s.name, want)
				}
			}
		})
	}
}

// newKleinHousehold returns two PCs on which klein's encoder is loaded and idle.
func newKleinHousehold(t *testing.T) (*household, template) {
	h := newHousehold(t, "den", "attic")
	w := h.addTemplate("klein")
	h.hold(w.encoder, 1, Demand{})
	h.hold(w.encoder, -1, Demand{})
	return h, w
}

func (h *household) speedUp(node string, factor float64) {
	d := &h.find(node).Devices[0]
	d.Classes = []string{"torch/2/y/bf16", "torch/2/y/f32"}
	for i := range d.Rates {
		r := &d.Rates[i]
		r.Linear, r.Attention, r.Elementwise = factor*r.Linear, factor*r.Attention, factor*r.Elementwise
	}
}

func TestPromptStartsWhereItsFileIs(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name, want, replicas string
		change               func(*household)
	}{
		{"although it evicts the encoder", "den", "", func(*household) {}},
		{"without background copies", "den", "attic", func(h *household) { h.find("attic").BackgroundCopies, h.specs["klein"][0].ComfyUI = false, nil }},
		{"after a failed copy", "den", "attic", func(h *household) { h.find("attic").FailedCopies = []string{"id-klein"} }},
		{"only a cached copy exists", "den", "attic", func(h *household) {
			for i := range h.snapshot.Holders {
				h.snapshot.Holders[i].Cached = true
			}
		}},
		{"a faster PC", "den", "", func(h *household) { h.speedUp("attic", 4) }},
		{"a faster PC whose copy has failed", "den", "attic", func(h *household) {
			h.speedUp("attic", 4)
			h.find("attic").FailedCopies = []string{"id-klein"}
		}},
		{"the download is faster than one prompt", "attic", "", func(h *household) { h.speedUp("den", 0.01) }},
		{"it does not fit", "attic", "", func(h *household) {
			h.find("den").Devices[0].Allocatable = 1e8
			h.undeploy("klein-encoder")
			h.snapshot.Plans = nil
		}},
		{"the user chooses the other PC", "attic", "", func(h *household) { h.specs["klein"][0].Excludes = []string{"den"} }},
	} {
		h, w := newKleinHousehold(t)
		tc.change(h)
		h.hold(w.model, 1, Demand{Ready: 8, Expected: 4000, AnyClass: true})
		if got := h.plan(w.model).nodes(); !slices.Equal(got, []string{"n-" + tc.want}) || h.replicaNodes(w.model) != tc.replicas {
			t.Errorf("%s: on %v, with replicas on %q", tc.name, got, h.replicaNodes(w.model))
		}
	}
}

func TestFasterPCTakesOverAfterItsCopy(t *testing.T) {
	t.Parallel()
	h, w := newKleinHousehold(t)
	h.speedUp("attic", 4)
	h.run(w, 1, false)
	h.hold(w.model, 1, Demand{})
	h.hold(w.model, -1, Demand{})
	if r := PlanReturn(h.snapshot, w.model); len(r.Effects) > 0 || Faster(h.snapshot, w.model) != nil {
		t.Errorf("it moves before the copy is complete: %s", show(r.Effects))
	}
	h.advance(600)
	if h.apply(PlanReturn(h.snapshot, w.model).Effects); !h.plan(w.model).usesNode("n-attic") {
		t.Errorf("after the copy it is on %v", h.plan(w.model).nodes())
	}
}

func TestSecondPCJoinsAGuidedVideo(t *testing.T) {
	t.Parallel()
	h := newHousehold(t, "den", "attic")
	w := h.addTemplate("wan")
	h.hold(w.model, 1, Demand{Ready: 2, Expected: 8})
	if p := h.plan(w.model); len(p.nodes())+len(p.Replicas) > 1 {
		t.Errorf("before the copy: on %v, with replicas on %q", p.nodes(), h.replicaNodes(w.model))
	}
	h.advance(600)
	for _, spec := range h.specs[w.model] {
		if h.plan(spec.Name).Epoch != 1 || h.replicaNodes(spec.Name) != "attic" {
			t.Errorf("%s after the copy: epoch %d, replicas on %q", spec.Name, h.plan(spec.Name).Epoch, h.replicaNodes(spec.Name))
		}
	}
}

func TestEarlierModelsDoNotMakeAWorkflowEvictItself(t *testing.T) {
	t.Parallel()
	h := newHousehold(t, "den")
	h.run(h.addTemplate("klein"), 1, true)
	w := h.addTemplate("sdxl")
	h.run(w, 2, true)
	before := h.plan(w.model).Epoch
	if h.run(w, 2, false); h.plan(w.model).Epoch != before {
		t.Errorf("the model fits beside its VAE, but got %d new plans: %s", h.plan(w.model).Epoch-before, h.locations())
	}
}

func TestEvictionLeavesOtherReplicasLoaded(t *testing.T) {
	t.Parallel()
	h, w := newKleinHousehold(t)
	h.run(w, 1, false)
	h.advance(600)
	h.hold(w.model, 1, Demand{Ready: 2, Expected: 4}) // the shortest queue
	h.hold(w.model, -1, Demand{})
	other := h.addTemplate("z-image")
	if h.run(other, 1, false); h.plan(w.model).evictedToRAM() == nil || h.replicaNodes(w.model) != "attic" {
		t.Fatalf("%s, replicas on %q", h.locations(), h.replicaNodes(w.model))
	}
	if h.run(w, 1, false); h.replicaNodes(w.model) != "attic" || h.reads["attic"] != 1 {
		t.Errorf("back from RAM: replicas on %q after %d loads", h.replicaNodes(w.model), h.reads["attic"])
	}
	h.run(other, 1, false)
	h.changeUse(w.model, func(u *CacheUse) { u.Free = true })
	if h.reconcile(); h.replicaNodes(w.model) != "" {
		t.Error("the replica survives a request to free memory")
	}
}

func TestPairIsOutdatedOnlyAfterTheCopyToAnAbsentPC(t *testing.T) {
	t.Parallel()
	h := newHousehold(t, "den", "attic")
	h.hold(h.addTemplate("wan").model, 1, Demand{})
	isOutdated := func() bool {
		w := newReconciler(h.snapshot)
		e := w.entryOf(&w.specs[0])
		e.plans[0].Barred = []Barred{{Node: "n-attic", Name: "attic"}} // as rememberAbsent records a faster PC
		return w.isOutdated(e)
	}
	if isOutdated() {
		t.Error("the pair would be read again while attic copies it")
	}
	if h.advance(600); !isOutdated() {
		t.Error("the pair is not planned again after the copy")
	}
}

// A queue can use the second PC only if it has both models of the pair.
func TestPairKeepsBothReplicasBesideItsEncoder(t *testing.T) {
	t.Parallel()
	for _, pc := range []struct{ ram, gpu uint64 }{{20e9, 11.9e9}, {24e9, 11.9e9}, {24e9, 9e9}, {32e9, 11.9e9}} {
		h := newHousehold(t, "den", "attic")
		for _, n := range []*Node{h.find("den"), h.find("attic")} {
			n.HostMemory, n.Devices[0].Allocatable = pc.ram, pc.gpu
		}
		w := h.addTemplate("wan")
		h.run(w, 1, true)
		h.advance(600)
		h.run(w, 4, true)
		if high, low := h.replicaNodes("wan"), h.replicaNodes("wan.low"); high != "attic" || low != "attic" {
			t.Errorf("%+v: replicas on %q and %q", pc, high, low)
		}
	}
}
