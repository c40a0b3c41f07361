// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advisor

import (
	"errors"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/header"
	"github.com/distorch/distorch/placement/whatif"
)

func pcs(gpus ...string) (out []Machine) {
	for i, gpu := range gpus {
		out = append(out, Machine{Name: string(rune('a' + i)), GPUs: []GPU{{Device: gpu}}})
	}
	return out
}

func mustAnswer(t *testing.T, a Advisor, q Question) *Answer {
	t.Helper()
	answer, err := a.Answer(q)
	if err != nil {
		t.Fatal(err)
	}
	return answer
}

func TestStepOnTheFirstMachineUsesNoNetwork(t *testing.T) {
	step := func(network string) float64 {
		return mustAnswer(t, Advisor{}, Question{Machines: pcs("rtx3090", "rtx3060"), Model: "sdxl", Network: network}).Forecast.StepSeconds
	}
	if slow, fast := step("wifi6"), step("1gbps"); slow != fast {
		t.Errorf("a step takes %g s with Wi-Fi and %g s with Ethernet", slow, fast)
	}
}

// A live cluster counts a discrete GPU's memory by the GPU tables, so the comparison with ComfyUI must use them too.
func TestComparisonOnDiscreteGPUsUsesTheGPUTables(t *testing.T) {
	model, _, err := planner.LookupModel(defaultModel)
	if err != nil {
		t.Fatal(err)
	}
	published, _ := model.(*planner.Published)
	table, _, err := published.Table(published.Defaults(whatif.Tables{DType: "bf16"}), 1)
	if err != nil {
		t.Fatal(err)
	}
	tables := func(string, *graph.Program, map[string]tensor.DType, int) (packed, file placement.Model, err error) {
		return table, table, nil
	}
	file, gpuCalls := header.FromPublished(published, tables), 0
	file.GPUTables = func(name string, p *graph.Program, stored map[string]tensor.DType, inFlight int) (_, _ placement.Model, _ error) {
		gpuCalls++
		return tables(name, p, stored, inFlight)
	}
	answer := mustAnswer(t, Advisor{ClusterModel: file}, Question{ClusterModel: "flux", Machines: pcs("rtx3090", "rtx3060")})
	if answer.Comparison == nil || gpuCalls == 0 {
		t.Errorf("the GPU tables were built %d times for the comparison %+v", gpuCalls, answer.Comparison)
	}
}

func TestBadQuestions(t *testing.T) {
	const one = `"machines":[{"name":"a","gpus":[{"device":"rtx3090"}]}]`
	for text, want := range map[string]string{
		`{}`:                                   "0 machines",
		`{} {}`:                                "followed by other data",
		`{"width":"x"}`:                        "width (string)",
		`{"stage":"all",` + one + `}`:          "want plan, splits",
		`{"model":"flux1-devv",` + one + `}`:   `did you mean "flux1-dev"`,
		`{"network":"a, b: c",` + one + `}`:    "want one of wifi6",
		`{"precision":"best",` + one + `}`:     "want one of comfyui",
		`{"format":"fp7",` + one + `}`:         `format "fp7"`,
		`{"width":-8,` + one + `}`:             "width and height must be",
		`{"steps":99999,` + one + `}`:          "steps is 99999",
		`{"live":true}`:                        "running cluster",
		`{"cluster_model":"m",` + one + `}`:    "choose a published model",
		`{"cluster_file":"nodes: [{nam: a}]"}`: "cluster.yaml:1",

		`{"cluster_file":"nodes: [{name: 'n{1..999}', devices: [{device: t4}]}]"}`:            "use distorch plan",
		`{"machines":[{"name":"a{1..9}","gpus":[{"device":"t4"}]}]}`:                          "without { and }",
		`{"machines":[{"name":"a","gpus":[]}]}`:                                               "0 GPUs",
		`{"machines":[{"name":"a","existing":true,"gpus":[]}]}`:                               "no such machine",
		`{"machines":[{"name":"a","gpus":[{"device":"rtx9999"}]}]}`:                           "machine a: the catalogue has no",
		`{"machines":[{"name":"a","gpus":[{"name":"X","memory_bytes":8589934592}]}]}`:         "GPU X: its speed",
		`{"machines":[{"name":"a","gpus":[{"device":"t4"}]},{"name":"a","gpus":[{}]}]}`:       "two machines are named a",
		`{"checkpoint":{"name":"a","size_bytes":4,"parts":[{"offset":3,"data":"AAAA"}]}}`:     "outside its 4 bytes",
		`{"checkpoint":{"name":"a.gguf","size_bytes":0,"parts":[]}}`:                          "The file is incomplete",
		`{"checkpoint":{"name":"a.txt","size_bytes":3,"parts":[{"offset":0,"data":"AAAA"}]}}`: "not a safetensors or GGUF model",
	} {
		q, err := ParseQuestion([]byte(text))
		if err == nil {
			_, err = Advisor{}.Answer(q)
		}
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want an error with %q", text, err, want)
		}
	}
}

func TestHeadlineNamesTheLoadersToKeep(t *testing.T) {
	for _, stage := range []Stage{StagePlan, StageSplits} {
		answer := mustAnswer(t, Advisor{}, Question{Machines: pcs("rtx3090", "rtx3060"), Model: "sd1.5", Stage: stage})
		if !strings.Contains(answer.Headline, "Keep ComfyUI's own loaders") {
			t.Errorf("%s: %s", stage, answer.Headline)
		}
	}
}

// TestOptionsKeepTheirForecast adopts each option, as the page's buttons do.
func TestOptionsKeepTheirForecast(t *testing.T) {
	tooLarge := Question{Machines: pcs("rtx4060"), Model: "wan2.1-14b", Width: 1920, Height: 1088}
	for name, c := range map[string]struct {
		q     Question
		stage Stage
		kinds []string
	}{
		"upgrades": {Question{Machines: pcs("rtx3090", "rtx3060"), Guidance: new(true)}, StageUpgrades, []string{"replace_gpu"}},
		"link":     {Question{Machines: pcs("rtx3090", "rtx3090"), Model: "wan2.1-14b", Guidance: new(false)}, StageUpgrades, []string{"network"}},
		"networks": {Question{Machines: pcs("rtx3090", "rtx3090")}, StageNetworks, []string{"network"}},
		"fixes":    {tooLarge, StagePlan, []string{"size", "replace_gpu"}},
	} {
		c.q.Stage = c.stage
		answer := mustAnswer(t, Advisor{}, c.q)
		t.Log(name, answer.Headline, answer.Troubles)
		for _, kind := range c.kinds {
			if !slices.ContainsFunc(answer.Options, func(o Option) bool { return o.Kind == kind }) {
				t.Errorf("%s: no option of kind %s in %+v", name, kind, answer.Options)
			}
		}
		for _, o := range answer.Options {
			t.Log(o.Title, o.StepSeconds, o.Saved)
			if f := mustAnswer(t, Advisor{}, o.Question).Forecast; f == nil || f.StepSeconds != o.StepSeconds {
				t.Errorf("%s: %s promises %g s, and its question gives %+v", name, o.Title, o.StepSeconds, f)
			}
		}
		if wantsFit := c.stage != StagePlan; answer.Fits != wantsFit || !wantsFit && (answer.Shortfall == nil || len(answer.Troubles) != 1) {
			t.Errorf("%s: fits %v, shortfall %+v, troubles %v", name, answer.Fits, answer.Shortfall, answer.Troubles)
		}
	}
}

func TestEditedLiveCluster(t *testing.T) {
	file, err := os.ReadFile("../../../examples/clusters/mixed-three-pcs-wifi.yaml")
	if err != nil {
		t.Fatal(err)
	}
	live, err := cluster.Parse("live", file)
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range live.Nodes {
		for i := range n.Devices {
			n.Devices[i].Source = placement.SourceMeasured
		}
	}
	a := Advisor{Live: &live}
	first := mustAnswer(t, a, Question{Live: true})
	if !first.Forecast.Measured || len(first.Question.Machines) != 3 {
		t.Fatalf("measured %v, machines %+v", first.Forecast.Measured, first.Question.Machines)
	}
	q := first.Question // office, sofa and studio
	q.Machines = append(q.Machines[1:], Machine{Name: `<b>"new": #1`, GPUs: []GPU{{Device: "RTX 5090"}}})
	q.Machines[1].GPUs[0] = GPU{Device: "rtx3070"}
	second := mustAnswer(t, a, q)
	edited, err := parseHardware(second.ClusterFile)
	if err != nil {
		t.Fatal(err)
	}
	studio := edited.node("studio").Devices
	if edited.node("office") != nil || len(edited.Links) != 2 || studio[0].ID != "cuda:0" || deviceLabel(studio[0]) != "RTX 3070" || studio[1].HostToDevice != 3.3e9 {
		t.Errorf("the edits or the measured rates are lost:\n%s", second.ClusterFile)
	}
	if m := second.Forecast.Memory[0]; second.Forecast.Measured || m.Name != "RTX 5090" || m.Used == 0 || m.Used > m.Total-1e9 {
		t.Errorf("the new GPU is unmeasured and keeps its reserve, but the forecast is %+v", second.Forecast)
	}
}

func TestCanceledAnswerStops(t *testing.T) {
	errStop := errors.New("stop")
	for _, stage := range []Stage{StageSplits, StageNetworks, StageUpgrades} {
		calls := 0
		a := Advisor{Canceled: func() error {
			if calls++; calls > 2 {
				return errStop
			}
			return nil
		}}
		if _, err := a.Answer(Question{Stage: stage, Machines: pcs("rtx3090", "rtx3090")}); !errors.Is(err, errStop) {
			t.Errorf("%s: got %v", stage, err)
		}
	}
}

func TestEveryExampleAndModelFits(t *testing.T) {
	c, err := NewCatalogue()
	if err != nil {
		t.Fatal(err)
	}
	var questions []Question
	for _, e := range c.Examples {
		questions = append(questions, e.Question)
	}
	for i, m := range c.Models {
		questions = append(questions, Question{Machines: pcs("rtx5090"), Model: m.ID, Format: c.Formats[i%len(c.Formats)].ID})
	}
	for _, q := range questions {
		if answer, err := (Advisor{}).Answer(q); err != nil || !answer.Fits {
			t.Errorf("%+v does not fit: %v", q, err)
		}
	}
}

func TestQuoteArgument(t *testing.T) {
	for name, want := range map[string]string{"a/b-1.gguf": "a/b-1.gguf", "my $(model).gguf": "'my $(model).gguf'", "a';\nrm": "'a_;_rm'"} {
		if got := quoteArgument(name); got != want {
			t.Errorf("%q: got %s, want %s", name, got, want)
		}
	}
}
