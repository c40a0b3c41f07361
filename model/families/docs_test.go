// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package families

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
)

var update = flag.Bool("update", false, "rewrite the table of families in docs/reference/models.md")

// TestFamiliesAreDocumented: docs/reference/models.md has every family, with what its
// published models take.
func TestFamiliesAreDocumented(t *testing.T) {
	const page, begin, end = "../../docs/reference/models.md", "<!-- families: go test ./model/families -run TestFamiliesAreDocumented -update -->\n", "<!-- end of families -->\n"
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	before, rest, found := strings.Cut(string(text), begin)
	old, after, closed := strings.Cut(rest, end)
	if !found || !closed {
		t.Fatalf("%s has no place for the table", page)
	}
	want := "| family | latent | references, at most | guidance value | attention mask |\n|---|---|---|---|---|\n"
	for _, f := range known().Families {
		want += row(f)
	}
	switch {
	case old == want:
	case *update:
		if err := os.WriteFile(page, []byte(before+begin+want+end+after), 0o644); err != nil {
			t.Fatal(err)
		}
	default:
		t.Errorf("the table is stale; go test ./model/families -run TestFamiliesAreDocumented -update rewrites it\n%s", cmp.Diff(old, want))
	}
}

func row(f arch.Family) string {
	var latents []string
	references, guided, masked := "", 0, ""
	for _, p := range f.Published() {
		traits, m := p.Params.Traits(), p.Params.Build(arch.Options{})
		if form := traits.Latent.ShapeFormula(); !slices.Contains(latents, form) {
			latents = append(latents, form)
		}
		if r := traits.References; r.Max > 0 && !traits.IgnoresReferences(true) {
			references = fmt.Sprintf("%d, by %s", r.Max, r.Methods[0])
		}
		if slices.ContainsFunc(m.Inputs, func(v graph.Value) bool { return v.Name == "guidance" }) {
			guided++
		}
		if slices.ContainsFunc(m.Dims, func(d graph.Dim) bool { return d.Request == "attention_mask" }) {
			masked = "yes"
		}
	}
	guidance := "some"
	switch guided {
	case 0:
		guidance = ""
	case len(f.Published()):
		guidance = "yes"
	}
	return fmt.Sprintf("| %s | %s | %s | %s | %s |\n", f.Title(), strings.Join(latents, ", "), references, guidance, masked)
}
