// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/test/support/comfyworker"
)

// ComfyUI's cache ignores node ids and the order of inputs, so another workflow can get a cached result.
func TestCachedResultKeepsItsNameInAnotherWorkflow(t *testing.T) {
	p := started(t, Config{}, scripted(t, comfyworker.Config{}))
	first, _, err := ran(t, p, prompted(t, "1", basic))
	if err != nil {
		t.Fatal(err)
	}
	renumbered := strings.NewReplacer(
		`{"images": ["11", 0], "filename_prefix": "golden/a"}`, `{"filename_prefix": "golden/a", "images": ["21", 0]}`,
		`"11"`, `"21"`, `"9"`, `"19"`,
	).Replace(basic)
	second, _, err := ran(t, p, prompted(t, "2", renumbered))
	if err != nil {
		t.Fatal(err)
	}
	if second.image() != first.image() {
		t.Errorf("the cached result is %v, and the first was %v", second.image(), first.image())
	}
	if d := cmp.Diff([]string{"execution_start", "execution_cached", "executed 19", "execution_success"}, second.kinds()); d != "" {
		t.Error(d)
	}
}

func TestSignaturesDiffer(t *testing.T) {
	g, err := parseGraph([]byte(`{
		"source":       {"class_type": "A", "inputs": {"seed": 1}},
		"other seed":   {"class_type": "A", "inputs": {"seed": 2}},
		"other class":  {"class_type": "B", "inputs": {"seed": 1}},
		"linked":       {"class_type": "B", "inputs": {"in": ["source", 0]}},
		"other slot":   {"class_type": "B", "inputs": {"in": ["source", 1]}},
		"other source": {"class_type": "B", "inputs": {"in": ["other seed", 0]}},
		"cycle":        {"class_type": "B", "inputs": {"in": ["cycle", 0]}}
	}`))
	if err != nil {
		t.Fatal(err)
	}
	seen := map[string]string{g.signature("unknown"): "unknown"}
	for _, id := range g.ids {
		if other, isSeen := seen[g.signature(id)]; isSeen {
			t.Errorf("the nodes %q and %q have one signature", other, id)
		}
		seen[g.signature(id)] = id
	}
}
