// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"math"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	clusterfile "github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/planner/workflow"
	"github.com/distorch/distorch/test/support/clusters"
)

// gainTolerance is the relative difference that is allowed between the manual and the live planner. They count memory
// and dequantisation from different descriptions of a model.
const gainTolerance = 0.05

// Each cell of the manual's table of gains is what the reconciler gives a loader's deployment on that hardware.
func TestManualsGainsAreThoseOfLivePlans(t *testing.T) {
	t.Parallel()
	rows := readGainRows(t)
	households, models := clusters.Households(), clusters.GainModels()
	if len(rows) != len(households) {
		t.Fatalf("the manual has %d rows, and the test has hardware for %d", len(rows), len(households))
	}
	for _, hardware := range households {
		cells := rows[hardware.Title]
		if len(cells) != len(models)+1 {
			t.Fatalf("the row %q has the cells %q", hardware.Title, cells)
		}
		for i, model := range models {
			t.Run(hardware.Title+"/"+model.Title, func(t *testing.T) {
				t.Parallel()
				l := newLoaderRun(t, hardware, model)
				l.checkCell(cells[i])
				for option := range strings.SplitSeq(cells[len(models)], ", ") {
					if cell, isOfModel := strings.CutPrefix(option, strings.Fields(model.Title)[0]+" "); isOfModel {
						newLoaderRun(t, hardware, model).checkOption(cell)
					}
				}
			})
		}
	}
}

// readGainRows returns the cells of the manual's table of gains, by the title of their row.
func readGainRows(t *testing.T) map[string][]string {
	page, err := os.ReadFile("../../docs/concepts/gains.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), "## Forecasts\n")
	_, table, _ := strings.Cut(section, "---|\n")
	table, _, _ = strings.Cut(table, "\n\n")
	rows := map[string][]string{}
	for line := range strings.Lines(strings.ReplaceAll(table, "*", "")) {
		cells := strings.Split(strings.Trim(line, "| \n"), " | ")
		rows[cells[0]] = cells[1:]
	}
	return rows
}

// loaderRun is the cache entry of a new loader on the hardware of a household. Every PC has the model's files.
type loaderRun struct {
	*household
	entry []Spec // the model, or both models of a pair
	steps int
	// forwards is the number of forwards in a step.
	forwards int
	verdict  *workflow.Comparison // of the live cluster
	// otherSeconds is the live verdict's time for encoding, decoding and loading in one image.
	otherSeconds float64
}

func newLoaderRun(t *testing.T, hardware clusters.Household, model clusters.GainModel) *loaderRun {
	described, err := clusterfile.Parse(hardware.Title, []byte(hardware.ClusterFile))
	if err != nil {
		t.Fatal(err)
	}
	published, err := planner.LookupPublished(model.Name)
	if err != nil {
		t.Fatal(err)
	}
	usual := published.Usual()
	l := &loaderRun{household: newHousehold(t), steps: usual.Steps, forwards: 1}
	for _, machine := range described.Nodes {
		l.addAgent(machine)
	}
	if usual.Guidance {
		l.forwards = 2
	}
	l.entry = []Spec{l.addLoader(model.Name, published)}
	question := l.entry[0]
	question.Name, question.Cache = "", nil
	l.verdict = askPlanner(t, l.cluster, question, planner.Options{}, "").Answer.Verdict.Comparison
	l.otherSeconds = l.verdict.Distorch.ImageSeconds - l.verdict.Distorch.StepsSeconds
	if usual.IsPair {
		low := model.Name + ".low"
		l.entry = append(l.entry, l.addLoader(low, published))
		l.entry[0].Pair, l.entry[1].Pair = low, low
	}
	return l
}

// addLoader gives every PC a model's file, and returns the spec that a new loader sends for its usual request.
func (h *household) addLoader(file string, published *planner.Published) Spec {
	usual := published.Usual()
	words, _, err := planner.ParseWorkload(usual.Workload)
	if err == nil && usual.Reference {
		words, _, err = planner.ParseWorkload(fmt.Sprintf("%s,ref=%dx%d", usual.Workload, words["width"], words["height"]))
	}
	if err != nil {
		h.t.Fatal(err)
	}
	spec := h.addPublished(file, published.Spelling, tensor.BF16, uint64(published.Known.Params()), words)
	m := &h.snapshot.Models[len(h.snapshot.Models)-1]
	stored, _, err := arithmetic.ConvertStored(m.Graph, m.Stored, published.Stored)
	if err != nil {
		h.t.Fatal(err)
	}
	m.Products = arithmetic.ConvertProducts(m.Products, m.Stored, stored)
	m.Stored = stored
	h.snapshot.Holders = append(h.snapshot.Holders, Holder{Model: spec.Model, Node: "n-attic", Content: file, Sums: "s"})
	spec.Precision = kernels.ComfyUI
	if usual.Guidance {
		spec.Objective.Kind = placement.ObjectivePair
	}
	return spec
}

// addAgent registers a current agent that has measured the rates of a cluster file's machine.
func (h *household) addAgent(machine placement.Node) {
	n := h.cacheNode(machine.Name, uint64(machine.RAM))
	n.Link = &Link{BytesPerSecond: machine.Link.BytesPerSecond, Latency: machine.Link.Latency}
	n.Load, n.Disk, n.HostBus = machine.Load, machine.Disk, machine.HostBus
	for _, described := range machine.Devices {
		d := measuredDevice(described)
		if d.Unified {
			n.HostMemory = d.Allocatable
		}
		n.Devices = append(n.Devices, d)
	}
}

// measuredDevice returns the record of a device of the catalogue. The catalogue lists a Mac's GPU as a processor.
func measuredDevice(described placement.Device) Device {
	d := Device{
		Name: described.ID, Kind: "cuda", Model: described.Model, Trials: map[string]kernels.Trials{},
		Allocatable:  uint64(described.Allocatable - described.Reserve),
		HostToDevice: described.HostToDevice, DeviceToHost: described.HostToDevice, Peer: described.Peer,
		Overlaps: described.Overlap,
	}
	if described.Kind == placement.KindCPU {
		d.Name, d.Kind, d.Unified = "mps", "mps", true
	}
	for _, r := range described.Rates {
		dtype := string(r.DType)
		d.Classes = append(d.Classes, "torch/2/"+described.Model+"/"+dtype)
		d.Rates = append(d.Rates, Rates{
			DType: dtype, Elements: 1, Linear: r.Linear, Attention: r.Attention,
			Expand: described.DequantiseRate, Elementwise: described.Memory, Dequantise: described.Dequantise,
		})
	}
	d.Members = d.Classes
	for _, k := range kernels.Candidates() {
		trial := kernels.Trial{Kernel: k, DType: "bf16", Speedup: 2, Rate: described.KernelRates[string(k.Role)]}
		if k.Role == kernels.Dequantise {
			trial.Rate /= float64(tensor.BF16.Size()) // a trial counts weights, and the catalogue their bytes
		}
		if trial.Rate > 0 {
			d.Trials["bf16"] = append(d.Trials["bf16"], trial)
		}
	}
	return d
}

// claim begins a run with a demand, as the coordinator does, and returns the plan once it has settled.
func (l *loaderRun) claim(d Demand) *Plan {
	name := l.entry[0].Name
	if l.plan(name) == nil {
		for _, spec := range l.entry {
			l.deploy(spec)
		}
	} else if spec := l.snapshot.Specs[0]; PrefersReplicas(l.snapshot, spec, d, l.forwards, false) {
		for _, spec := range slices.Clone(l.snapshot.Specs) { // The coordinator writes both models of a pair.
			spec.PrefersReplicas = true
			l.deploy(spec)
		}
	}
	l.changeUse(name, func(u *CacheUse) { *u = CacheUse{ClaimedAt: l.revision, LastUsed: l.revision, Demand: d} })
	l.settle(l.t)
	if !l.plan(name).hasStages() {
		l.t.Fatalf("the model has no plan: %s", l.plan(name).Infeasible)
	}
	return l.plan(name)
}

// imageGain returns the speed of a whole image relative to ComfyUI alone, for a time of all steps.
func (l *loaderRun) imageGain(stepsSeconds float64) float64 {
	return l.verdict.Alone.ImageSeconds / (l.otherSeconds + stepsSeconds)
}

// stepSeconds returns the time of one image's step on a plan with its replicas.
func (l *loaderRun) stepSeconds(p *Plan) float64 {
	if len(p.Replicas) == 0 {
		return p.Forecast.Step
	}
	return workflow.QueueSeconds(pipelineSeconds(p), l.forwards)
}

// pipelineSeconds returns the seconds per forward of each pipeline and replica of a plan.
func pipelineSeconds(p *Plan) (seconds []float64) {
	if len(p.Pipelines()) == 1 {
		seconds = append(seconds, p.Forecast.Forward)
	} else {
		for _, stages := range p.Pipelines() {
			seconds = append(seconds, forwardSeconds(stages))
		}
	}
	for _, r := range p.Replicas {
		seconds = append(seconds, forwardSeconds(r))
	}
	return seconds
}

// checkCell compares the gain of one image with its plan, and both gains with the live verdict. Workers compute a
// queue, so it has no plan.
func (l *loaderRun) checkCell(cell string) {
	image, queue := 1.0, 1.0
	if _, err := fmt.Sscanf(cell, "%fx / %fx", &image, &queue); err != nil && cell != "no gain" {
		l.t.Fatalf("cell %q: %v", cell, err)
	}
	perImage := l.steps * l.forwards
	single := l.claim(Demand{Ready: l.forwards, Expected: perImage})
	l.checkGain("one image", image, l.imageGain(float64(l.steps)*l.stepSeconds(single)), single)
	l.checkGain("one image in the tab", image, l.verdict.Speedup, single)
	l.checkGain("a queue in the tab", queue, l.verdict.QueueSpeedup, single)
}

// checkOption compares the gain of an option that changes the output with the plan that the option gets.
func (l *loaderRun) checkOption(cell string) {
	var gain float64
	var bits int
	if len(l.verdict.Approximations) == 0 {
		l.t.Fatalf("the live verdict does not offer %s", cell)
	}
	offered := l.verdict.Approximations[0]
	l.otherSeconds = offered.ImageSeconds - offered.StepsSeconds
	if _, err := fmt.Sscanf(cell, "%fx (%d bits)", &gain, &bits); err == nil {
		l.entry = l.entry[:1] // a loader with state bits deploys each model of a pair separately
		l.entry[0].Pair, l.entry[0].StateBits = "", bits
		p := l.claim(Demand{Ready: l.forwards, Expected: l.steps * l.forwards})
		l.checkGain(cell, gain, l.imageGain(float64(l.steps)*l.stepSeconds(p)), p)
		return
	}
	if _, err := fmt.Sscanf(cell, "%fx (parallel steps)", &gain); err != nil {
		l.t.Fatalf("option %q: %v", cell, err)
	}
	const images = 20 // a replica must repay its loading
	d := Demand{Ready: 2 * l.forwards, Expected: images * l.steps * l.forwards}
	l.claim(d)
	p := l.claim(d)
	one := workflow.QueueSeconds(pipelineSeconds(p), l.forwards)
	two := workflow.QueueSeconds(pipelineSeconds(p), 2*l.forwards)
	l.checkGain(cell, gain, l.imageGain(planner.ParallelStepsSeconds(l.steps, one, two)), p)
}

func (l *loaderRun) checkGain(subject string, stated, live float64, p *Plan) {
	l.t.Helper()
	if math.Abs(live/stated-1) <= gainTolerance {
		l.t.Logf("%s: %.2f in the manual, %.2f live", subject, stated, live)
		return
	}
	var devices []string
	for _, s := range slices.Concat(p.assignments(), slices.Concat(p.Replicas...)) {
		devices = append(devices, s.Name+"/"+s.Device)
	}
	l.t.Errorf("%s: the manual states a gain of %.2f, but the live planner has %.2f, on %v", subject, stated, live, devices)
}
