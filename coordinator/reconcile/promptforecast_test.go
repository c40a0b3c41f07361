// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
	clusterfile "github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/routes"
)

// promptRig is a prompt of the ComfyUI on the first GPU of the PC den.
type promptRig struct {
	*household
	Prompt
	t testing.TB
}

// newPromptRig returns the PCs den and attic on 1 GbE, each given as "RAM GPU...", with the RAM in GB.
func newPromptRig(t testing.TB, pcs ...string) *promptRig {
	text := "nodes:\n"
	for i, pc := range pcs {
		words := strings.Fields(pc)
		text += fmt.Sprintf("  - {name: %s, nic: 1gbps, ram: %sGB, disk: nvme, devices: [{device: %s}]}\n",
			[]string{"den", "attic"}[i], words[0], strings.Join(words[1:], "}, {device: "))
	}
	described, err := clusterfile.Parse("household", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	r := &promptRig{household: newHousehold(nil), t: t}
	slices.SortFunc(described.Nodes, func(a, b placement.Node) int { return cmp.Compare(b.Name, a.Name) }) // den is first.
	for _, machine := range described.Nodes {
		r.addAgent(machine)
		n := r.find(machine.Name)
		for i := range n.Devices {
			n.Devices[i].RecordingVersion = 1
			r.GPUs = append(r.GPUs, routes.GPU{Device: n.Name + "/" + n.Devices[i].Name})
		}
	}
	ram, _ := strconv.Atoi(strings.Fields(pcs[0])[0])
	r.ComfyUI = routes.ComfyUI{Device: r.GPUs[0].Device, Kind: "cuda", RAMBytes: placement.Bytes(ram) * 1e9}
	r.GPUs, r.Forwards = r.GPUs[1:], 1
	r.Machine = &ClientMachine{Nodes: []string{"den"}, HasCoordinator: true}
	return r
}

// sample adds a published model with its usual steps, and the files of an encoder in fp8. All PCs have them.
func (r *promptRig) sample(name string, size routes.Size) *promptRig {
	published, err := planner.LookupPublished(name)
	if err != nil {
		r.t.Fatal(err)
	}
	files, steps := []string{name}, published.Usual().Steps
	if published.Usual().IsPair {
		files, steps = append(files, name+".low"), steps/2
	}
	for i, file := range files {
		m := PromptModel{ID: r.addLoader(file, published).Model}
		if len(files) == 2 {
			m.Partner = "id-" + files[1-i]
		}
		bytes := uint64(published.Known.Params())
		if published.Stored == "" {
			bytes *= 2
		}
		r.addSampling(m, bytes, size, steps)
	}
	return r.addPart("encoder", 6.7e9)
}

func (r *promptRig) addSampling(m PromptModel, bytes uint64, size routes.Size, steps int) {
	r.Models = append(r.Models, m)
	r.Samplings = append(r.Samplings, routes.Sampling{Size: size, Steps: steps})
	r.Files = append(r.Files, PromptFile{ID: m.ID, Bytes: bytes})
}

// sampleRecorded adds a model without a graph, whose file all PCs have.
func (r *promptRig) sampleRecorded(m PromptModel, bytes uint64, size routes.Size) *promptRig {
	m.ID = r.addSharedFile("recorded")
	r.addSampling(m, bytes, size, 20)
	return r
}

func (r *promptRig) addPart(name string, bytes uint64) *promptRig {
	r.Files = append(r.Files, PromptFile{ID: r.addSharedFile(name), Bytes: bytes, IsPart: true})
	return r
}

func (r *promptRig) addSharedFile(name string) (id string) {
	id = r.addFile(Model{Name: name}).Model
	r.snapshot.Holders = append(r.snapshot.Holders, Holder{Model: id, Node: "n-attic", Content: name, Sums: "s"})
	return id
}

func (r *promptRig) removeFiles(node string) {
	r.snapshot.Holders = slices.DeleteFunc(r.snapshot.Holders, func(h Holder) bool { return h.Node == "n-"+node })
}

func (r *promptRig) forecast() *routes.Forecast {
	r.t.Helper()
	if err := r.Validate(); err != nil {
		r.t.Fatal(err)
	}
	f, err := ForecastPrompt(r.snapshot, r.Prompt)
	if err != nil {
		r.t.Fatal(err)
	}
	text, err := json.Marshal(f)
	if err != nil {
		r.t.Fatal(err)
	}
	r.t.Logf("%s", text)
	return f
}

func fitsRoute(e *routes.Estimate) bool { return e != nil && e.Obstacle == "" && e.Seconds > 0 }

// checkSpeedup compares the speed of a route relative to ComfyUI alone with a range.
func checkSpeedup(t *testing.T, f *routes.Forecast, e *routes.Estimate, low, high float64) {
	t.Helper()
	if !fitsRoute(f.Here) || !fitsRoute(e) {
		t.Fatalf("here is %+v, and the route is %+v", f.Here, e)
	}
	if speedup := f.Here.Seconds / e.Seconds; speedup < low || speedup > high {
		t.Errorf("the speed-up is %.2f, want %.2f to %.2f", speedup, low, high)
	}
}

func checkObstacle(t *testing.T, e *routes.Estimate, want string) {
	t.Helper()
	if e == nil || !strings.Contains(e.Obstacle, want) {
		t.Errorf("the estimate is %+v, want an obstacle with %q", e, want)
	}
}

const (
	wanPair  = "wan2.2-14b-lightning-fp8"
	wanVideo = "wan2.1-14b-fp8"
	atticGPU = "attic/cuda:0"
)

func TestPromptOnTwoGPUsKeepsWeightsStoredForTheEncoder(t *testing.T) {
	t.Parallel()
	r := newPromptRig(t, "24 rtx3090 rtx3090").sample(wanVideo, routes.Size{Width: 480, Height: 480, Frames: 17})
	r.Samplings[0].Steps = 4
	f := r.forecast()
	checkSpeedup(t, f, f.Together, 1.6, 2)
	if got := f.Together.Devices; len(got) != 2 {
		t.Errorf("the devices %q compute together, want both GPUs", got)
	}
}

func TestPromptSpeedups(t *testing.T) {
	t.Parallel()
	equalPCs, unequalGPUs := []string{"64 rtx3090", "64 rtx3090"}, []string{"64 rtx3090 rtx3060"}
	laptop := []string{"16 rtx4060-laptop", "64 rtx4090"}
	for _, c := range []struct {
		name, model      string
		pcs              []string
		forwards, images int
		numerics         placement.Numerics
		excludes         []string
		gpu              string // empty: all together
		low, high        float64
	}{
		{name: "a laptop with a desktop", model: wanPair, pcs: laptop, gpu: atticGPU, low: 6, high: 7.2},
		{name: "equal PCs with guidance", model: "wan2.2-14b-fp8", pcs: equalPCs, forwards: 2, low: 1.9, high: 2.05},
		{name: "equal PCs with a batch", model: "z-image-turbo", pcs: equalPCs, forwards: 4, images: 4, low: 1.8, high: 2.05},
		{name: "equal PCs with three tiles", model: "z-image-turbo", pcs: equalPCs, forwards: 3, low: 1.4, high: 1.5},
		{name: "equal PCs with one forward", model: "z-image-turbo", pcs: equalPCs, low: 0.95, high: 1.05},
		{name: "an equal PC alone", model: "z-image-turbo", pcs: equalPCs, gpu: atticGPU, low: 0.9, high: 1.05},
		{name: "an excluded PC", model: "z-image-turbo", pcs: equalPCs, forwards: 4, excludes: []string{"attic"}, low: 0.95, high: 1.05},
		{name: "equal GPUs with a video", model: wanVideo, pcs: []string{"64 rtx3090 rtx3090"}, low: 1.8, high: 2},
		{name: "equal GPUs with a pair", model: wanPair, pcs: []string{"64 rtx3090 rtx3090"}, low: 1.2, high: 1.9},
		{name: "unequal GPUs", model: wanVideo, pcs: unequalGPUs, low: 0.95, high: 1.05},
		{name: "unequal GPUs with any numerics", model: wanVideo, pcs: unequalGPUs, numerics: "any", low: 1.25, high: 1.4},
		{name: "unequal GPUs with a batch", model: "z-image-turbo", pcs: unequalGPUs, forwards: 4, images: 4, low: 1.2, high: 1.4},
		{name: "unequal GPUs with tiles", model: "z-image-turbo", pcs: unequalGPUs, forwards: 4, low: 0.95, high: 1.05},
		{name: "a slow second PC", model: wanPair, pcs: []string{"64 rtx4090", "32 rtx3060"}, forwards: 2, low: 0.95, high: 1.05},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			r := newPromptRig(t, c.pcs...).sample(c.model, routes.Size{})
			r.Forwards, r.Images, r.Numerics, r.Excludes = cmp.Or(c.forwards, 1), c.images, c.numerics, c.excludes
			f := r.forecast()
			checkSpeedup(t, f, cmp.Or(f.GPUs[c.gpu], f.Together), c.low, c.high)
		})
	}
}

func TestPromptWithRecordedModels(t *testing.T) {
	t.Parallel()
	for name, m := range map[string]PromptModel{
		"SDXL":    {Recorded: planner.UNets()[0], Stored: "f16"},
		"unknown": {Recorded: planner.ApproximateModel(2.6e9), Stored: "q8_0", IsRough: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			size := routes.Size{Width: 1024, Height: 1024, Frames: 1}
			r := newPromptRig(t, "32 rtx3060", "32 rtx3060").sampleRecorded(m, 6.9e9, size)
			r.Forwards = 2
			f := r.forecast()
			checkSpeedup(t, f, f.Together, 1.7, 2.4) // ComfyUI dequantises GGUF more slowly.

			r = newPromptRig(t, "32 rtx3060", "32 rtx4090").sampleRecorded(m, 6.9e9, size)
			f = r.forecast()
			checkSpeedup(t, f, f.GPUs[atticGPU], 3, 7)

			r.find("attic").Devices[0].RecordingVersion = 0
			if e := r.forecast().GPUs[atticGPU]; e != nil {
				t.Errorf("an agent without recorded models has the estimate %+v", e)
			}
			r.GPUs[0].IsDirect = true
			f = r.forecast()
			checkSpeedup(t, f, f.GPUs[atticGPU], 3, 7)
		})
	}
}

func TestPromptTimesFollowItsWork(t *testing.T) {
	t.Parallel()
	r := newPromptRig(t, "64 rtx3090", "64 rtx3090").sample("z-image-turbo", routes.Size{Width: 1024, Height: 1024})
	withParts := r.forecast().Here.Seconds
	r.Files = r.Files[:1]
	steps := r.forecast().Here.Seconds
	if withParts < steps+0.1 {
		t.Errorf("the prompt takes %.2f s with its encoder and VAE, and %.2f s without", withParts, steps)
	}
	r.Samplings, r.Models = append(r.Samplings, r.Samplings[0]), append(r.Models, r.Models[0])
	if twice := r.forecast().Here.Seconds; math.Abs(twice-2*steps) > 1e-6 {
		t.Errorf("two samplers take %.2f s, and one %.2f s", twice, steps)
	}
	r.Samplings[1].Size = routes.Size{Width: 2048, Height: 2048}
	f := r.forecast()
	if f.Here.Seconds < 5*steps {
		t.Errorf("a second pass with four times the pixels gives %.2f s, and the first takes %.2f s", f.Here.Seconds, steps)
	}
	checkSpeedup(t, f, f.GPUs[atticGPU], 0.9, 1.05)
}

func TestPromptOfComfyUIWithoutAgent(t *testing.T) {
	t.Parallel()
	r := newPromptRig(t, "64 rtx3060", "64 rtx4090").sample("z-image-turbo", routes.Size{})
	r.drop("den")
	r.Machine = &ClientMachine{}
	for _, c := range []struct {
		own       routes.ComfyUI
		low, high float64
	}{
		{routes.ComfyUI{Kind: "cpu"}, 50, 300},
		{routes.ComfyUI{Kind: "mps"}, 6, 20},
		{routes.ComfyUI{Kind: "cuda", Model: "NVIDIA GeForce RTX 4060 Laptop GPU", GPUBytes: 8 << 30}, 4, 8},
		{routes.ComfyUI{Kind: "cuda", Model: r.find("attic").Devices[0].Model, GPUBytes: 24 << 30}, 0.85, 1.05},
	} {
		r.ComfyUI = c.own
		r.ComfyUI.RAMBytes = 32e9
		f := r.forecast()
		checkSpeedup(t, f, f.GPUs[atticGPU], c.low, c.high)
	}
	r.ComfyUI = routes.ComfyUI{Kind: "cuda", Model: "a future GPU", GPUBytes: 4e9, RAMBytes: 32e9}
	if f := r.forecast(); f.Here != nil || f.ExceedsRAM || !fitsRoute(f.Together) {
		t.Errorf("an unknown GPU has the forecast %+v", f)
	}
	r.ComfyUI.RAMBytes = 4e9
	if f := r.forecast(); !f.ExceedsRAM {
		t.Error("the model is forecast to fit into 4 GB of RAM and a GPU of 4 GB")
	}
}

func TestPromptFitsOnlyTheOtherGPU(t *testing.T) {
	t.Parallel()
	r := newPromptRig(t, "32 rtx4060", "64 rtx3090").sample(wanPair, routes.Size{Width: 1280, Height: 720, Frames: 121})
	f := r.forecast()
	checkObstacle(t, f.Here, "working memory")
	if !fitsRoute(f.GPUs[atticGPU]) || !fitsRoute(f.Together) || f.ExceedsRAM || f.Advice != "" {
		t.Errorf("the forecast is %+v", f)
	}
}

func TestPromptFitsOnlyBothPCs(t *testing.T) {
	t.Parallel()
	r := newPromptRig(t, "16 rtx3060", "16 rtx3060").sample("flux2-dev-fp8", routes.Size{})
	r.GPUs[0].IsDirect = true
	f := r.forecast()
	checkObstacle(t, f.Here, "of weights")
	checkObstacle(t, f.GPUs[atticGPU], "of weights")
	if !fitsRoute(f.Together) || !f.ExceedsRAM || f.Advice != "" {
		t.Errorf("the forecast is %+v", f)
	}
	r.ComfyUI.HasDynamicVRAM = true
	if f := r.forecast(); !fitsRoute(f.Here) || !f.ExceedsRAM {
		t.Errorf("with dynamic VRAM, here is %+v, and exceeds_ram is %v", f.Here, f.ExceedsRAM)
	}
}

func TestPromptCountsTheLoadersFP8(t *testing.T) {
	t.Parallel()
	r := newPromptRig(t, "12 rtx4060", "64 rtx4090").sample("flux1-dev", routes.Size{})
	if !r.forecast().ExceedsRAM {
		t.Error("24 GB of weights are forecast to fit into 20 GB")
	}
	r.Samplings[0].Stored = "f8_e4m3"
	if f := r.forecast(); f.ExceedsRAM || !fitsRoute(f.Here) {
		t.Errorf("in fp8, here is %+v", f.Here)
	}
}

func TestPromptFitsOnlyTogether(t *testing.T) {
	t.Parallel()
	f := newPromptRig(t, "32 rtx4060", "32 rtx4060").sample(wanPair, routes.Size{Width: 1280, Height: 720, Frames: 81}).forecast()
	checkObstacle(t, f.Here, "of working memory")
	checkObstacle(t, f.GPUs[atticGPU], "of working memory")
	if !fitsRoute(f.Together) || f.Advice != "" {
		t.Errorf("together is %+v, with the advice %q", f.Together, f.Advice)
	}
}

func TestPromptFitsNowhere(t *testing.T) {
	t.Parallel()
	r := newPromptRig(t, "32 rtx4060", "32 rtx4060").sample(wanPair, routes.Size{Width: 1280, Height: 720, Frames: 161})
	f := r.forecast()
	for _, e := range []*routes.Estimate{f.Here, f.GPUs[atticGPU], f.Together} {
		checkObstacle(t, e, "of working memory, and only 7.")
	}
	advised := regexp.MustCompile(`B more memory, or at 1280x720 with (\d+) frames\.$`).FindStringSubmatch(f.Advice)
	if advised == nil {
		t.Fatalf("the advice is %q", f.Advice)
	}
	for i := range r.Samplings {
		r.Samplings[i].Frames, _ = strconv.ParseInt(advised[1], 10, 64)
	}
	if f := r.forecast(); !fitsRoute(f.Here) && !fitsRoute(f.Together) || r.Samplings[0].Frames < 49 {
		t.Errorf("the advised %s frames are too few, or have the forecast %+v", advised[1], f)
	}

	r = newPromptRig(t, "8 rtx4060", "8 rtx4060").sample("flux2-dev", routes.Size{})
	for i := range r.snapshot.Nodes {
		r.snapshot.Nodes[i].Disk = 0
	}
	f = r.forecast()
	if checkObstacle(t, f.Together, "of weights"); !strings.Contains(f.Advice, "GB more RAM") {
		t.Errorf("the advice is %q", f.Advice)
	}
}

func TestAssumedSizeIsNoObstacle(t *testing.T) {
	t.Parallel()
	r := newPromptRig(t, "32 rtx4060", "64 rtx3090").sample(wanPair, routes.Size{Width: 1920, Height: 1088})
	if f := r.forecast(); f.Here != nil {
		t.Errorf("with an unknown number of frames, here is %+v", f.Here)
	}
}

func TestPromptCopiesAndLoads(t *testing.T) {
	t.Parallel()
	r := newPromptRig(t, "64 rtx3090", "64 rtx3090").sample("z-image-turbo", routes.Size{})
	r.Forwards = 2
	attic := r.find("attic")
	model, encoder, link := float64(r.Files[0].Bytes), float64(r.Files[1].Bytes), attic.Link.BytesPerSecond
	check := func(subject string, got, want float64) {
		t.Helper()
		if math.Abs(got-want) > 1e-6 {
			t.Errorf("%s takes %.2f s, want %.2f s", subject, got, want)
		}
	}
	warm := r.forecast()
	check("no copy", warm.GPUs[atticGPU].CopySeconds, 0)
	check("loading", warm.GPUs[atticGPU].LoadSeconds, (model+encoder)/attic.Load)
	check("loading here", warm.Here.LoadSeconds, (model+encoder)/attic.Load)

	r.removeFiles("attic")
	f := r.forecast()
	check("the prompt after its copies", f.GPUs[atticGPU].Seconds, warm.GPUs[atticGPU].Seconds)
	check("the copy of all files", f.GPUs[atticGPU].CopySeconds, (model+encoder)/link)
	check("the copy for a replica", f.Together.CopySeconds, model/link)

	r.Files[0].Copied = map[string]uint64{attic.ID: 5e9}
	attic.Peers = []PeerLink{{Node: "n-den", BytesPerSecond: 2e7}}
	check("the rest over a slow link", r.forecast().Together.CopySeconds, (model-5e9)/2e7)
}

func TestPromptWithFilesOfTheOtherPC(t *testing.T) {
	t.Parallel()
	r := newPromptRig(t, "16 rtx4060-laptop", "64 rtx4090").sample("z-image-turbo", routes.Size{})
	r.removeFiles("den")
	if e := r.forecast().GPUs[atticGPU]; !fitsRoute(e) || e.CopySeconds != 0 {
		t.Errorf("the PC with the files has the estimate %+v", e)
	}
}

func TestPromptForecastIgnoresTheModelCache(t *testing.T) {
	t.Parallel()
	r := newPromptRig(t, "32 rtx3060", "32 rtx3060").sample("z-image-turbo", routes.Size{})
	r.Forwards = 2
	before := r.forecast()
	other, err := planner.LookupPublished("qwen-image-fp8")
	if err != nil {
		t.Fatal(err)
	}
	spec := r.addLoader("other", other)
	r.deploy(spec)
	r.changeUse(spec.Name, func(u *CacheUse) { u.ClaimedAt = 1 })
	if r.settle(t); !r.plan(spec.Name).hasStages() {
		t.Fatal("the other model is not loaded")
	}
	if after := r.forecast(); !reflect.DeepEqual(after.Together, before.Together) {
		t.Errorf("beside a cached model, together is %+v, want %+v", after.Together, before.Together)
	}
}

func BenchmarkForecastPrompt(b *testing.B) {
	for _, model := range []string{wanPair, wanVideo, "flux1-dev-fp8", "flux2-dev-fp8", "qwen-image-fp8", "ltx-2-fp8"} {
		for _, pcs := range [][]string{{"32 rtx3060", "32 rtx3060"}, {"64 rtx3090 rtx3060", "64 rtx4090 rtx4090"}} {
			r := newPromptRig(b, pcs...).sample(model, routes.Size{})
			for _, r.Forwards = range []int{1, 4} {
				b.Run(fmt.Sprintf("%s/gpus=%d/forwards=%d", model, len(r.GPUs)+1, r.Forwards), func(b *testing.B) {
					for b.Loop() {
						if _, err := ForecastPrompt(r.snapshot, r.Prompt); err != nil {
							b.Fatal(err)
						}
					}
				})
			}
		}
	}
}
