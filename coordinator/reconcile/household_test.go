// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"iter"
	"math"
	"slices"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
)

// The rates of a household's PCs, in bytes per second.
const (
	householdLink = 117e6
	householdDisk = 3e9
	householdBus  = 20e9
)

// template is a workflow of ComfyUI. It names cache entries.
type template struct {
	encoder, model, vae string
	steps, conditions   int
}

// household is a discrete-event simulation of one ComfyUI on the PC den. Step makes all decisions, and loads and
// forwards take the times of their forecasts. A forward whose plan is replaced is repeated.
type household struct {
	*cluster
	t       *testing.T
	specs   map[string][]Spec // by entry
	now     float64
	claims  map[string]int
	seats   map[[2]string]seatState // by deployment and node
	gpuFree map[string]float64      // by node: when its GPU is idle
	loaded  map[string]float64      // by node: when its agent has finished all loads
	reads   map[string]int          // by node: loads from a file
	copies  []pendingCopy
	waits   int // plans that waited for another run
}

type seatState struct {
	isStored       bool
	onGPU, readyAt float64
	dropped        float64 // evicted bytes for which there was no RAM
}

type pendingCopy struct {
	file string
	at   float64
}

// newHousehold returns PCs with an RTX 3060 and 32 GB of RAM. Only den has files.
func newHousehold(t *testing.T, pcs ...string) *household {
	h := &household{
		cluster: &cluster{}, t: t,
		specs: map[string][]Spec{}, claims: map[string]int{}, seats: map[[2]string]seatState{},
		gpuFree: map[string]float64{}, loaded: map[string]float64{}, reads: map[string]int{},
	}
	for _, name := range pcs {
		n := h.cacheNode(name, 28e9, 11.9e9)
		n.BackgroundCopies = true
		n.Link.BytesPerSecond, n.Load, n.Disk = householdLink, householdDisk, householdDisk
		d := &n.Devices[0]
		d.HostToDevice, d.RecordingVersion, d.Peer, d.Rates = householdBus, 1, 0, nil
		for dtype, flops := range map[string]float64{"bf16": 23e12, "f32": 9e12} {
			d.Rates = append(d.Rates, Rates{DType: dtype, Elements: 1, Linear: flops, Attention: flops, Expand: 2e11, Elementwise: 3e11})
		}
	}
	return h
}

// addFile gives den a file, and returns the spec of its cache entry.
func (h *household) addFile(m Model) Spec {
	m.ID = "id-" + m.Name
	h.snapshot.Models = append(h.snapshot.Models, m)
	h.snapshot.Holders = append(h.snapshot.Holders, Holder{Model: m.ID, Node: "n-den", Content: m.Name, Sums: "s"})
	return Spec{Name: m.Name, Model: m.ID, Cache: &CacheUse{}, ComfyUI: &ClientMachine{Nodes: []string{"den"}, HasCoordinator: true}}
}

// addPublished adds a model with its hand-written graph.
func (h *household) addPublished(name, published string, stored tensor.DType, fileBytes uint64, dims map[string]int64) Spec {
	p, err := planner.LookupPublished(published)
	if err != nil {
		h.t.Fatal(err)
	}
	m := Model{Name: name, Graph: p.Params().Build(arch.Options{}), Arch: p.Params().Arch(), Stored: map[string]tensor.DType{}, FileBytes: fileBytes}
	if m.Params, err = arch.HyperParameters(p.Params()); err != nil {
		h.t.Fatal(err)
	}
	for weight := range m.Graph.Weights() {
		m.Stored[weight] = stored
	}
	spec := h.addFile(m)
	spec.Workload.Dims = families.Workload(p.Params(), dims)
	return spec
}

// addRecorded adds a chain of layers with the size and the work of a recorded model.
func (h *household) addRecorded(name, part string, blocks int, fileBytes, flops float64) Spec {
	width := int(math.Sqrt(fileBytes / 2 / float64(blocks)))
	spec := h.addFile(Model{Name: name, FileBytes: uint64(fileBytes)})
	widths := slices.Concat([]int{16}, slices.Repeat([]int{width}, blocks+1), []int{32})
	spec.Recorded = recordedChainOf(h.t, "bfloat16", tensor.BF16, widths, int(flops/fileBytes))
	spec.Recorded.Part, spec.Recorded.Files = part, []RecordedFile{{ID: spec.Model}}
	return spec
}

// addTemplate adds the files of an official template, with their published sizes.
func (h *household) addTemplate(name string) template {
	w, encoderBytes, vaeFLOPs := template{name + "-encoder", name, name + "-vae", 4, 1}, 8e9, 10.5e12
	switch name {
	case "klein":
		h.specs[name] = []Spec{h.addPublished(name, "flux2-klein-4b", tensor.F8E4M3, 4.1e9, words(1024))}
	case "z-image":
		h.specs[name], w.steps = []Spec{h.addPublished(name, "z-image-turbo", tensor.BF16, 12.3e9, words(1024))}, 8
	case "sdxl":
		spec := h.addRecorded(name, PartDiffusion, 12, 5.1e9, 6.8e12)
		spec.Objective.Kind = placement.ObjectivePair
		h.specs[name], w.steps, w.conditions, encoderBytes = []Spec{spec}, 20, 2, 1.6e9
	case "wan":
		dims := words(640)
		dims["frames"], encoderBytes, vaeFLOPs = 17, 6.7e9, 15e12
		for _, model := range []string{"wan", "wan.low"} {
			spec := h.addPublished(model, "wan2.2-14b", tensor.F8E4M3, 14.3e9, dims)
			spec.Pair, spec.Objective.Kind = "wan.low", placement.ObjectivePair
			h.specs[name] = append(h.specs[name], spec)
		}
	}
	h.specs[w.encoder] = []Spec{h.addRecorded(w.encoder, "text_encoder", 12, encoderBytes, 1200*encoderBytes)}
	h.specs[w.vae] = []Spec{h.addRecorded(w.vae, "vae", 12, 1e8, vaeFLOPs)}
	return w
}

// reconcile applies the leader's decisions, and has the agents follow them.
func (h *household) reconcile() {
	for round := 0; ; round++ {
		effects := Step(h.snapshot)
		if len(effects) == 0 {
			break
		}
		if round == 4 {
			h.t.Fatalf("the plans keep changing: %s", show(effects))
		}
		h.apply(effects)
		for _, e := range effects {
			h.t.Logf("%.1f s: %s on %v and %d replicas, %.1f GB offloaded: %s", h.now, e.Deployment, e.Plan.nodes(), len(e.Plan.Replicas), float64(offloadedBytes(e.Plan))/1e9, e.Why)
			h.follow(e.Plan)
		}
	}
	h.room(h.t)
	for _, n := range h.snapshot.Nodes {
		var plans []*Plan
		for i := range h.snapshot.Plans {
			plans = append(plans, &h.snapshot.Plans[i])
		}
		if gpu, ram := Taken(n.ID, plans...)["cuda:0"], n.TakenOfRAM(plans...); gpu > n.Devices[0].Allocatable || ram > n.HostMemory {
			h.t.Fatalf("with replicas, plans take %d bytes of %s's GPU and %d of its RAM", gpu, n.Name, ram)
		}
	}
}

// follow loads, moves and frees weights as agents do.
func (h *household) follow(p *Plan) {
	if p.Infeasible != "" {
		h.t.Fatal(p.Infeasible)
	}
	if p.isWaiting() {
		h.waits++
	}
	stages := p.beforeEviction().withReplicas(p.Replicas...).Stages
	for _, n := range h.snapshot.Nodes {
		key := [2]string{p.Deployment, n.ID}
		i := slices.IndexFunc(stages, func(s Stage) bool { return s.Node == n.ID })
		if i < 0 {
			delete(h.seats, key)
			continue
		}
		s := stages[i]
		before, isHeld := h.seats[key]
		after := seatState{s.Stored, float64(s.Forecast.RAMCopyBytes), before.readyAt, 0}
		if p.evictedToRAM().usesNode(n.ID) {
			after.onGPU = float64(s.Retained)
			after.dropped = max(before.dropped, float64(saturatingSub(s.Uncopied, s.Retained)))
		}
		seconds := math.Abs(after.onGPU-before.onGPU) / householdBus
		if p.hasStages() && !p.ByTurns { // the second model of a pair reads at its turn
			seconds += before.dropped * (1/householdDisk - 1/householdBus)
		}
		if !isHeld || before.isStored != s.Stored {
			seconds = s.Forecast.Load
			h.reads[n.Name]++
		} else if p.Eviction != nil && (s.RAMCopy || s.Aside || p.evictedToRAM().ByTurns) {
			seconds = 0 // its weights have a copy, or are not on the GPU
		}
		if seconds > 0 {
			after.readyAt = max(h.now, h.loaded[n.ID]) + seconds
			h.loaded[n.ID] = after.readyAt
		}
		h.seats[key] = after
	}
}

// hold changes the number of runs on an entry. The first run deploys it, and starts the copies of its files.
func (h *household) hold(entry string, change int, d Demand) {
	if h.plan(entry) == nil {
		for _, spec := range h.specs[entry] {
			h.deploy(spec)
			start := h.now
			if len(h.copies) > 0 {
				start = h.copies[len(h.copies)-1].at
			}
			h.copies = append(h.copies, pendingCopy{spec.Model, start + float64(newReconciler(h.snapshot).model[spec.Model].FileBytes)/householdLink})
		}
	}
	h.claims[entry] += change
	h.changeUse(entry, func(u *CacheUse) {
		if *u = (CacheUse{ClaimedAt: cmp.Or(u.ClaimedAt, h.revision), LastUsed: h.revision, Demand: d}); h.claims[entry] == 0 {
			u.ClaimedAt, u.Demand = 0, Demand{}
		}
	})
	h.reconcile()
}

// advance sets the time, and completes the background copies that are due.
func (h *household) advance(to float64) {
	for h.now = to; len(h.copies) > 0 && h.copies[0].at <= h.now; h.copies = h.copies[1:] {
		h.snapshot.Holders = append(h.snapshot.Holders, Holder{Model: h.copies[0].file, Node: "n-attic"})
		h.reconcile()
	}
}

// readyPipelines returns the loaded pipelines of a deployment.
func (h *household) readyPipelines(name string) (ready [][]Stage) {
	p := h.plan(name)
	if !p.hasStages() {
		return nil
	}
	ready = p.Pipelines()
	for _, r := range p.Replicas {
		ready = append(ready, r)
	}
	return slices.DeleteFunc(ready, func(stages []Stage) bool {
		return slices.ContainsFunc(stages, func(s Stage) bool { return h.seats[[2]string{name, s.Node}].readyAt > h.now })
	})
}

// sleep suspends a process of the simulation until a time.
type sleep func(until float64) bool

const pollSeconds = 0.02

// forward computes independent forwards on the given node if it has a replica, or else wherever they end first.
func (h *household) forward(wait sleep, name, node string, count int) {
	for epoch := uint64(0); epoch != h.plan(name).Epoch; {
		for len(h.readyPipelines(name)) == 0 {
			wait(h.now + pollSeconds)
		}
		ready, end := h.readyPipelines(name), 0.0
		if i := slices.IndexFunc(ready, func(p []Stage) bool { return p[0].Node == node }); i >= 0 {
			ready = ready[i : i+1]
		}
		for range count {
			at := h.now
			for _, s := range slices.MinFunc(ready, func(a, b []Stage) int {
				return cmp.Compare(max(at, h.gpuFree[a[0].Node]), max(at, h.gpuFree[b[0].Node]))
			}) {
				at = max(at, h.gpuFree[s.Node]) + forwardSeconds([]Stage{s})
				h.gpuFree[s.Node] = at
			}
			end = max(end, at)
		}
		epoch = h.plan(name).Epoch
		wait(end)
	}
}

// run returns the seconds for a queue. attic samples ahead when it has the model, as the node pack has it do.
func (h *household) run(w template, prompts int, hasNewTexts bool) float64 {
	start, left, running := h.now, prompts, 0
	canHelp := func() bool {
		return !slices.ContainsFunc(h.specs[w.model], func(s Spec) bool { return len(h.readyPipelines(s.Name)) < 2 })
	}
	use := func(wait sleep, entry, node string, steps, conditions int) {
		d := Demand{Ready: max(left+running, conditions), Expected: max(left, 1) * steps * conditions}
		if entry != w.model && !canHelp() {
			d = Demand{}
		}
		h.hold(entry, 1, d)
		specs := h.specs[entry]
		for i, spec := range specs {
			wait(h.now + Switch(h.plan(spec.Name), h.plan(specs[len(specs)-1-i].Name)))
			for range steps / len(specs) {
				h.forward(wait, spec.Name, map[bool]string{true: node}[running > 1], conditions)
			}
		}
		h.hold(entry, -1, d)
	}
	process := func(node string) iter.Seq[float64] {
		return func(wait func(float64) bool) {
			for needsText := node != "n-den"; left > 0; {
				if node != "n-den" && !canHelp() {
					wait(h.now + pollSeconds)
					continue
				}
				if left, running = left-1, running+1; hasNewTexts || needsText {
					use(wait, w.encoder, node, 1, 1)
				}
				use(wait, w.model, node, w.steps, w.conditions)
				use(wait, w.vae, node, 1, 1)
				running, needsText = running-1, false
			}
		}
	}
	h.simulate(process("n-den"), process("n-attic"))
	return h.now - start
}

// simulate runs processes to their ends. Each yields the time at which it continues.
func (h *household) simulate(processes ...iter.Seq[float64]) {
	var resume []func() (float64, bool)
	var due []float64
	for _, p := range processes {
		next, _ := iter.Pull(p)
		resume, due = append(resume, next), append(due, h.now)
	}
	for deadline := h.now + 3600; len(due) > 0; {
		i, isAlive := slices.Index(due, slices.Min(due)), false
		if h.advance(due[i]); h.now > deadline {
			h.t.Fatalf("deadlock: %s", h.locations())
		}
		if due[i], isAlive = resume[i](); !isAlive {
			resume, due = slices.Delete(resume, i, i+1), slices.Delete(due, i, i+1)
		}
	}
}
