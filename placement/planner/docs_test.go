// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner_test

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/workflow"
	"github.com/distorch/distorch/test/support/clusters"
)

var update = flag.Bool("update", false, "rewrite the generated tables in docs/concepts/gains.md and docs/reference/models.md")

// TestDocTables checks that the forecasts in the docs are the planner's.
func TestDocTables(t *testing.T) {
	checkTable(t, "../../docs/concepts/gains.md", "gains", gainsTable(t))
	checkTable(t, "../../docs/reference/models.md", "models", modelsTable(t))
}

// checkTable compares the text between a table's markers with want, or rewrites it.
func checkTable(t *testing.T, file, name, want string) {
	t.Helper()
	const command = "go test ./placement/planner -run TestDocTables -update"
	begin, end := fmt.Sprintf("<!-- %s: %s -->\n", name, command), fmt.Sprintf("<!-- end of %s -->\n", name)
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	before, rest, found := strings.Cut(string(text), begin)
	old, after, closed := strings.Cut(rest, end)
	switch {
	case !found || !closed:
		t.Errorf("%s lacks the lines %q and %q", file, begin, end)
	case old == want:
	case *update:
		if err := os.WriteFile(file, []byte(before+begin+want+end+after), 0o644); err != nil {
			t.Fatal(err)
		}
	default:
		t.Errorf("the %s table in %s is stale; %s rewrites it\n%s", name, file, command, cmp.Diff(old, want))
	}
}

// gainsTable compares one ComfyUI in some households with ComfyUI alone.
func gainsTable(t *testing.T) string {
	var b strings.Builder
	models := clusters.GainModels()
	b.WriteString("| speed of one image / of a queue |")
	for _, m := range models {
		fmt.Fprintf(&b, " %s |", m.Title)
	}
	b.WriteString(" one image with an [option that changes the output](../guides/slow-networks.md) |\n|---|" + strings.Repeat("---|", len(models)+1) + "\n")
	for _, h := range clusters.Households() {
		fmt.Fprintf(&b, "| %s |", h.Title)
		var options []string
		for _, m := range models {
			c := compareWithApproximations(t, m.Name, parseCluster(t, h.ClusterFile))
			fmt.Fprintf(&b, " %s |", gainCell(c))
			if len(c.Approximations) > 0 {
				options = append(options, strings.Fields(m.Title)[0]+" "+approximationCell(c.Approximations[0]))
			}
		}
		if options == nil {
			options = []string{"no gain"}
		}
		fmt.Fprintf(&b, " %s |\n", strings.Join(options, ", "))
	}
	b.WriteString("\nSpeeds are relative to ComfyUI alone on the first GPU, with text encoder and VAE. The queue has 200 prompts from one ComfyUI. " +
		"Parts that are faster in ComfyUI stay there. The first PC has 64 GB of RAM, and the second 32 GB. " +
		"The models have their [usual sizes](../reference/models.md), and are fp8 files except Z-Image. Only Qwen-Image-Edit uses guidance. Parallel steps assume the Euler sampler.\n")
	return b.String()
}

// gainCell shows the speed-ups of a comparison. Those of 1.2 or more are bold.
func gainCell(c *workflow.Comparison) string {
	if !c.UsesCluster() {
		return "no gain"
	}
	show := func(speedup float64) string {
		if speedup >= 1.195 {
			return fmt.Sprintf("**%.2fx**", speedup)
		}
		return fmt.Sprintf("%.2fx", speedup)
	}
	return show(c.Speedup) + " / " + show(c.QueueSpeedup)
}

// approximationCell shows the speed-up and the setting of a method.
func approximationCell(a workflow.Approximation) string {
	if a.Method == workflow.ParallelSteps {
		return fmt.Sprintf("%.2fx (parallel steps)", a.Speedup)
	}
	return fmt.Sprintf("%.2fx (%d bits)", a.Speedup, a.StateBits)
}

// modelsTable has a row for each group of published models with equal figures.
func modelsTable(t *testing.T) string {
	var rows []string
	names := map[string][]string{} // by the rest of the row
	for _, name := range blocktable.Names() {
		model, err := planner.LookupPublished(name)
		if err != nil {
			t.Fatal(err)
		}
		k, usual := model.Known, model.Usual()
		request := fmt.Sprintf("%dx%d", k.Default.Width, k.Default.Height)
		if k.Default.Frames > 1 {
			request += fmt.Sprintf(", %d frames", k.Default.Frames)
		}
		request += fmt.Sprintf(", %d steps", usual.Steps)
		if usual.Guidance {
			request += ", guidance"
		}
		row := fmt.Sprintf("%.1f billion | %s |", float64(k.Params())/1e9, request)
		for _, format := range []string{"bf16", "fp8", "q4_k"} {
			row += fmt.Sprintf(" %s |", smallestCluster(t, name+"-"+format))
		}
		if names[row] == nil {
			rows = append(rows, row)
		}
		names[row] = append(names[row], name)
	}
	var b strings.Builder
	b.WriteString("| `--model` | parameters | usual request | bf16 | fp8 | Q4_K |\n|---|---|---|---|---|---|\n")
	for _, row := range rows {
		fmt.Fprintf(&b, "| %s | %s\n", strings.Join(names[row], ", "), row)
	}
	return b.String()
}

// smallestCluster returns the time of a step on the smallest example cluster that holds a model without streaming from
// disk. It names the cluster unless it is the smallest of all.
func smallestCluster(t *testing.T, model string) string {
	for _, c := range []struct{ prefix, file string }{
		{"", "home-two-pcs-1gbe"}, {"three PCs, ", "mixed-three-pcs-wifi"}, {"servers, ", "two-8x4090-servers"}, {"workshop, ", "workshop-eight-hosts"},
	} {
		nodes := exampleCluster(t, c.file)
		for i := range nodes.Nodes {
			nodes.Nodes[i].Disk = 0
		}
		q := question(t, model, nodes)
		q.Verdict = false
		r, err := planner.Answer(q)
		if placement.IsInfeasible(err) {
			continue
		}
		if err != nil {
			t.Fatalf("%s on %s: %v", model, c.file, err)
		}
		return c.prefix + placement.Seconds(r.Plan.StepSeconds)
	}
	return "none"
}

func exampleCluster(t *testing.T, name string) cluster.Cluster {
	t.Helper()
	text, err := os.ReadFile("../../examples/clusters/" + name + ".yaml")
	if err != nil {
		t.Fatal(err)
	}
	return parseCluster(t, string(text))
}
