// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktable_test

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/cluster"
)

var update = flag.Bool("update", false, "rewrite the table in docs/models.md")

// The example clusters, smallest first.
var clusters = []struct{ name, file string }{
	{"home", "home-two-pcs-1gbe"}, {"three PCs", "mixed-three-pcs-wifi"}, {"servers", "two-8x4090-servers"}, {"workshop", "workshop-eight-hosts"},
}

// TestReadmeTable: docs/models.md says of every published model where it runs, and how
// fast by the forecast.
func TestReadmeTable(t *testing.T) {
	const readme, begin, end = "../../docs/models.md", "<!-- models: go test ./placement/blocktable -run TestReadmeTable -update -->\n", "<!-- end of models -->\n"
	text, err := os.ReadFile(readme)
	if err != nil {
		t.Fatal(err)
	}
	before, rest, found := strings.Cut(string(text), begin)
	old, after, closed := strings.Cut(rest, end)
	if !found || !closed {
		t.Fatalf("%s has no place for the table", readme)
	}
	want := table(t)
	switch {
	case old == want:
	case *update:
		if err := os.WriteFile(readme, []byte(before+begin+want+end+after), 0o644); err != nil {
			t.Fatal(err)
		}
	default:
		t.Errorf("the table is stale; go test ./placement/blocktable -run TestReadmeTable -update rewrites it\n%s", cmp.Diff(old, want))
	}
}

func table(t *testing.T) string {
	formats := []string{"bf16", "fp8", "q4_k"}
	var rows []string
	names := map[string][]string{} // of models that are alike, by the rest of their row
	for _, name := range blocktable.Names() {
		k, err := blocktable.Lookup(name)
		if err != nil {
			t.Fatal(err)
		}
		request := fmt.Sprintf("%dx%d", k.Default.Width, k.Default.Height)
		if k.Default.Frames > 1 {
			request += fmt.Sprintf(", %d frames", k.Default.Frames)
		}
		row := fmt.Sprintf("%.1f billion | %s |", float64(k.Params())/1e9, request)
		for _, f := range formats {
			row += fmt.Sprintf(" %s |", smallest(t, k, f))
		}
		if names[row] == nil {
			rows = append(rows, row)
		}
		names[row] = append(names[row], k.Name)
	}
	var b strings.Builder
	b.WriteString("| `--model` | parameters | request | bf16 | fp8 | Q4_K |\n|---|---|---|---|---|---|\n")
	for _, row := range rows {
		fmt.Fprintf(&b, "| %s | %s\n", strings.Join(names[row], ", "), row)
	}
	return b.String()
}

// smallest is the first cluster that holds a model in the memory of its devices and
// RAM, unless it is the smallest of all, and a step's time there.
func smallest(t *testing.T, k blocktable.Known, format string) string {
	stored, ok := blocktable.ParseStored(format)
	if !ok {
		t.Fatalf("no format %s", format)
	}
	m, err := k.Model(blocktable.Workload{Stored: stored})
	if err != nil {
		t.Fatalf("%s: %v", k.Name, err)
	}
	objective := placement.Objective{Kind: placement.ObjectiveLatency}
	if k.Branches > 1 {
		objective.Kind = placement.ObjectivePair
	}
	for _, c := range clusters {
		name := "../../examples/clusters/" + c.file + ".yaml"
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		nodes, err := cluster.Parse(name, text)
		if err != nil {
			t.Fatal(err)
		}
		for i := range nodes.Nodes {
			nodes.Nodes[i].Disk = 0
		}
		plan, err := placement.Place(placement.Problem{Model: m, Nodes: nodes.Nodes, Links: nodes.Links, Groups: nodes.Groups, Objective: objective}, placement.Options{SkipLosses: true})
		if _, infeasible := errors.AsType[*placement.InfeasibleError](err); infeasible {
			continue
		}
		if err != nil {
			t.Fatalf("%s in %s on %s: %v", k.Name, format, c.name, err)
		}
		if c != clusters[0] {
			return c.name + ", " + placement.Seconds(plan.StepSeconds)
		}
		return placement.Seconds(plan.StepSeconds)
	}
	return "none"
}
