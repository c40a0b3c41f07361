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

	"github.com/distorch/distorch/internal/planner"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/cluster"
)

var update = flag.Bool("update", false, "rewrite the generated tables in README.md and docs/reference/models.md")

// TestDocTables checks that the forecasts in the docs are the planner's.
func TestDocTables(t *testing.T) {
	checkTable(t, "../../README.md", "gains", gainsTable(t))
	checkTable(t, "../../docs/reference/models.md", "models", modelsTable(t))
}

// checkTable compares the text between a table's markers with want, or rewrites it.
func checkTable(t *testing.T, file, name, want string) {
	t.Helper()
	const command = "go test ./internal/planner -run TestDocTables -update"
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

func gainsTable(t *testing.T) string {
	var b strings.Builder
	b.WriteString("| two PCs | network | model | step on one PC | step on two | gain for one image | gain for a queue |\n|---|---|---|---|---|---|---|\n")
	for _, c := range []struct{ first, second, network, nic, title, model string }{
		{"RTX 3090", "RTX 3090", "1 GbE", "1gbps", "WAN 2.2 14B", "wan2.2-14b-fp8"},
		{"RTX 5070 Ti", "RTX 4070 Ti Super", "1 GbE", "1gbps", "Qwen-Image", "qwen-image-fp8"},
		{"RTX 3090", "RTX 3090", "10 GbE", "10gbps", "WAN 2.2 14B Lightning", "wan2.2-14b-lightning-fp8"},
		{"RTX 3090", "RTX 3090", "1 GbE", "1gbps", "FLUX.1 dev", "flux1-dev-fp8"},
		{"RTX 4090", "RTX 3060", "2.5 GbE", "2.5gbps", "WAN 2.2 14B", "wan2.2-14b-fp8"},
		{"RTX 4090", "RTX 4060 Laptop", "Wi-Fi 6", "wifi6", "Z-Image-Turbo", "z-image-turbo-fp8"},
	} {
		v := answer(t, question(t, c.model, pcs(t, c.nic, c.first, c.second))).Verdict
		gain := func(speedup float64) string {
			if speedup < 1.02 {
				return "none"
			}
			return fmt.Sprintf("%.2fx", speedup)
		}
		gpus, guidance := c.first+" + "+c.second, "CFG 1"
		if c.first == c.second {
			gpus = "2 x " + c.first
		}
		if v.Request.Guidance {
			guidance = "with guidance"
		}
		fmt.Fprintf(&b, "| %s | %s | %s, %s | %s | %s | %s | %s |\n", gpus, c.network, c.title, guidance,
			placement.Seconds(v.Baseline.StepSeconds), placement.Seconds(v.StepSeconds), gain(v.Speedup), gain(v.QueueSpeedup))
	}
	b.WriteString("\nEach PC has 64 GB of RAM. The models are fp8 files at their [usual sizes](docs/reference/models.md).\n")
	return b.String()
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
		if placement.Infeasible(err) {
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
