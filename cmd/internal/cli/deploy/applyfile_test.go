// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deploy

import (
	"encoding/json"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// TestChartKnowsDeployments: the chart's schema has the keys that `distorch apply` takes.
func TestChartKnowsDeployments(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../../../charts/distorch/values.schema.json")
	if err != nil {
		t.Fatal(err)
	}
	var schema struct {
		Defs map[string]struct {
			Properties map[string]json.RawMessage `json:"properties"`
		} `json:"$defs"`
	}
	if err := json.Unmarshal(text, &schema); err != nil {
		t.Fatal(err)
	}
	var f deployFlags
	cmd := &cobra.Command{}
	f.add(cmd)
	var flags []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) { flags = append(flags, f.Name) })
	if diff := cmp.Diff(flags, slices.Sorted(maps.Keys(schema.Defs["deployment"].Properties))); diff != "" {
		t.Errorf("-flags +schema\n%s", diff)
	}
}

// TestPlain: Helm writes the whole numbers of its values as 1e+09.
func TestPlain(t *testing.T) {
	t.Parallel()
	for want, v := range map[string]any{"1000000000": 1e+09, "0.5": 0.5, "3": 3, "1GB": "1GB", "": nil} {
		if got, err := flagValue(v); err != nil || got != want {
			t.Errorf("%v is %q, %v; want %q", v, got, err, want)
		}
	}
	if got, err := flagValue(map[string]any{"a": 1}); err == nil {
		t.Errorf("a map is %q, want an error", got)
	}
}

func TestApplyExplainsPastedText(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"deployments:\n\td:\n\t\tmodel: m\n":               "line 2: the line begins with a tab",
		"deployments:\n  d:\n    model: m\n\tdtype: f32\n": "line 4: the line begins with a tab",
		"deployments:\n\u00a0\u00a0d:\n    model: m\n":     "line 2: the line has a no-break space",
		"deployments:\n  d:\n    model:\u00a0m\n":          "line 3: the line has a no-break space",
		"```yaml\ndeployments:\n  d:\n    model: m\n```\n": "line 1: the line with ``` is Markdown's",
		"deployments:\n  d:\n    model: m\n```\n":          "line 4: the line with ``` is Markdown's",
		"deployment:\n  d:\n    model: m\n":                "the format is deployments:",
	} {
		_, err := readDeployments(&cmdutil.Env{Stdin: strings.NewReader(text)}, "-")
		if cmdutil.ExitCode(err) != cmdutil.ExitUsage || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want a usage error with %q", text, err, want)
		}
	}
}
