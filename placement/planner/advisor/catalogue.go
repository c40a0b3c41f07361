// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advisor

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/catalogue"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/validation"
	"github.com/distorch/distorch/placement/whatif"
)

// Catalogue has the choices of the Planner's form.
type Catalogue struct {
	GPUs       []GPUChoice   `json:"gpus"`
	Models     []ModelChoice `json:"models"`
	Formats    []Choice      `json:"formats"`
	Precisions []Choice      `json:"precisions"`
	Networks   []Choice      `json:"networks"`
	Examples   []Example     `json:"examples"`
	Validation Validation    `json:"validation"`
}

// Choice is a value of a question's field.
type Choice struct {
	ID     string `json:"id"`
	Label  string `json:"label"`
	Detail string `json:"detail"`
}

// GPUChoice is a GPU of the catalogue, with the specifications that another GPU needs.
type GPUChoice struct {
	ID        string  `json:"id"`
	Label     string  `json:"label"`
	Group     string  `json:"group"`
	Memory    int64   `json:"memory_bytes"`
	TFLOPs    float64 `json:"tflops"`
	Bandwidth float64 `json:"bandwidth_bytes_per_second"`
}

// ModelChoice is a model with its usual request.
type ModelChoice struct {
	ID       string `json:"id"`
	Label    string `json:"label"`
	Video    bool   `json:"video"`
	Width    int64  `json:"width"`
	Height   int64  `json:"height"`
	Frames   int64  `json:"frames"` // 0 for a model of images
	Steps    int    `json:"steps"`
	Guidance bool   `json:"guidance"`
	Causal   bool   `json:"causal,omitempty"`
}

// Example is a question to start from.
type Example struct {
	ID       string   `json:"id"`
	Label    string   `json:"label"`
	Question Question `json:"question"`
}

// Validation compares forecasts for one GPU with published step times.
type Validation struct {
	Headline    string          `json:"headline"`
	MedianError float64         `json:"median_error"`
	WorstError  float64         `json:"worst_error"`
	Rows        []ValidationRow `json:"rows"`
}

// ValidationRow is a published step time with its forecast.
type ValidationRow struct {
	GPU             string  `json:"gpu"`
	Model           string  `json:"model"`
	Size            string  `json:"size"`
	Format          string  `json:"format"`
	Program         string  `json:"program"`
	Source          string  `json:"source"` // empty for the project's own measurement
	MeasuredSeconds float64 `json:"measured_seconds"`
	ForecastSeconds float64 `json:"forecast_seconds"`
	Error           float64 `json:"error"`
}

// networks returns the networks that people can buy, the slowest first. The ids are values of nic in a cluster file.
func networks() []Choice {
	return []Choice{
		{"wifi6", "Wi-Fi 6", "In the same room as the access point"},
		{"1gbps", "1 Gbit/s", "The ports of most routers"},
		{"2.5gbps", "2.5 Gbit/s", "The port of most recent mainboards"},
		{"10gbps", "10 Gbit/s", "A network adapter in each machine"},
		{"25gbps", "25 Gbit/s", "An SFP28 adapter in each machine"},
		{"100gbps", "100 Gbit/s", "A QSFP28 adapter in each machine"},
	}
}

func formats() []Choice {
	return []Choice{
		{"bf16", "bf16", "The original weights, 16 bits each"},
		{"fp8", "fp8", "8 bits per weight"},
		{"int8_convrot", "int8", "8 bits per weight, with ConvRot"},
		{"q8_0", "Q8_0", "GGUF, 8.5 bits per weight"},
		{"q6_k", "Q6_K", "GGUF, 6.6 bits per weight"},
		{"q4_k", "Q4_K", "GGUF, 4.5 bits per weight"},
		{"nvfp4", "nvfp4", "4.5 bits per weight, fast on the RTX 50 series"},
	}
}

// formatID returns the name by which a question gives a stored dtype, or "" for none.
func formatID(stored placement.DType) string {
	names := blocktable.StoredNames()
	for _, format := range slices.Backward(formats()) {
		names = slices.Insert(names, 0, format.ID)
	}
	for _, name := range names {
		if d, _ := blocktable.ParseStored(name); d == stored {
			return name
		}
	}
	return ""
}

func precisions() []Choice {
	return []Choice{
		{string(kernels.ComfyUI), "As ComfyUI", "The arithmetic that ComfyUI would use for the file"},
		{string(kernels.Exact), "Exact", "The reference arithmetic"},
		{string(kernels.Fastest), "Fastest", "The fastest kernels, which change the output slightly"},
	}
}

// checkChoice accepts the id of a choice, and the empty id.
func checkChoice(field, id string, choices []Choice) error {
	var ids []string
	for _, c := range choices {
		ids = append(ids, c.ID)
	}
	if id == "" || slices.Contains(ids, id) {
		return nil
	}
	return fmt.Errorf("%s %.40q: want one of %s", field, id, strings.Join(ids, ", "))
}

func examples() []Example {
	pc := func(name string, ram int64, gpus ...string) Machine {
		m := Machine{Name: name, RAM: ram * gib}
		for _, gpu := range gpus {
			m.GPUs = append(m.GPUs, GPU{Device: gpu})
		}
		return m
	}
	example := func(id, label, network, model, format string, machines ...Machine) Example {
		return Example{id, label, Question{Machines: machines, Network: network, Model: model, Format: format}}
	}
	twoPCs := example("two-pcs", "Two equal PCs", "10gbps", "wan2.1-14b", "fp8", pc("pc-1", 64, "rtx3090"), pc("pc-2", 64, "rtx3090"))
	twoPCs.Question.Steps, twoPCs.Question.Guidance = 4, new(false) // as with a distillation LoRA
	return []Example{
		twoPCs,
		example("old-and-new", "A new PC and an old one", "2.5gbps", "qwen-image", "fp8", pc("new", 64, "rtx5070ti"), pc("old", 32, "rtx3060-12gb")),
		example("one-pc", "One PC", "1gbps", defaultModel, "fp8", pc("pc-1", 32, "rtx4070")),
		example("two-gpus", "Two GPUs in one PC", "1gbps", defaultModel, "bf16", pc("pc-1", 64, "rtx4090", "rtx3090")),
		example("studio", "A studio with four PCs", "25gbps", "wan2.1-14b", "fp8",
			pc("pc-1", 128, "rtx5090"), pc("pc-2", 64, "rtx4090"), pc("pc-3", 64, "rtx4090"), pc("pc-4", 64, "rtx3090")),
	}
}

// NewCatalogue returns the catalogue. It plans every published step time, so callers keep the result.
func NewCatalogue() (*Catalogue, error) {
	c := &Catalogue{GPUs: gpuChoices(), Formats: formats(), Precisions: precisions(), Networks: networks(), Examples: examples()}
	titles := map[string]string{}
	for _, name := range blocktable.Names() {
		p, err := planner.LookupPublished(name)
		if err != nil {
			return nil, err
		}
		c.Models, titles[name] = append(c.Models, DescribeModel(name, p.Known.Title, p)), p.Known.Title
	}
	for _, u := range planner.UNets() {
		c.Models = append(c.Models, DescribeModel(u.Name, u.Title, u))
	}
	rows, err := validation.Rows()
	if err != nil {
		return nil, err
	}
	v := &c.Validation
	v.MedianError, v.WorstError = validation.Errors(rows)
	v.Headline = fmt.Sprintf("Half of the forecasts for %d published step times were within %.0f %%, and the worst was %.0f %% off. "+
		"All are for one GPU, and nearly all were measured with other programs.", len(rows), 100*v.MedianError, 100*v.WorstError)
	for _, r := range rows {
		gpu, _ := describeGPU(r.GPU)
		if !strings.HasPrefix(r.Source, "https://") {
			r.Source = ""
		}
		v.Rows = append(v.Rows, ValidationRow{gpu, cmp.Or(titles[r.Model], r.Model), r.Size(), r.Stored, r.Program, r.Source, r.Measured, r.Forecast, r.RelativeError()})
	}
	return c, nil
}

// DescribeModel returns a model with its usual request.
func DescribeModel(id, label string, m planner.Model) ModelChoice {
	usual := m.Usual()
	words, _, _ := planner.ParseWorkload(m.Defaults(whatif.Tables{Workload: usual.Workload}).Workload) // the model's own is valid
	c := ModelChoice{ID: id, Label: label, Video: words["frames"] > 1, Width: words["width"], Height: words["height"], Steps: usual.Steps, Guidance: usual.Guidance}
	c.Causal = words[causal.Window] > 0
	if c.Video {
		c.Frames = words["frames"]
	}
	return c
}

var geForceSeries = regexp.MustCompile(`GeForce (RTX|GTX) (\d\d)`)

// gpuChoices returns the GPUs by group, with the newest desktop GeForce series first.
func gpuChoices() (out []GPUChoice) {
	const laptops, radeon, others = "GeForce laptops", "AMD Radeon", "Workstations, servers and others"
	for _, e := range catalogue.Entries() {
		if e.Kind != placement.KindGPU || e.Memory == 0 {
			continue
		}
		g := GPUChoice{ID: e.Name, Label: shortTitle(e.Title), Group: others, Memory: int64(e.Memory), Bandwidth: e.MemoryBandwidth}
		for _, p := range e.Peaks {
			g.TFLOPs = max(g.TFLOPs, p.FLOPs/1e12)
		}
		switch series := geForceSeries.FindStringSubmatch(e.Title); {
		case strings.Contains(e.Title, "Laptop"):
			g.Group = laptops
		case series != nil:
			g.Group = fmt.Sprintf("GeForce %s %s series", series[1], series[2])
		case strings.Contains(e.Title, "Radeon"):
			g.Group = radeon
		}
		out = append(out, g)
	}
	rank := func(g GPUChoice) int { return slices.Index([]string{laptops, radeon, others}, g.Group) }
	slices.SortStableFunc(out, func(a, b GPUChoice) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(b.Group, a.Group), cmp.Compare(b.TFLOPs, a.TFLOPs))
	})
	return out
}
