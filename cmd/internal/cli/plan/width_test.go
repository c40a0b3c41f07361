// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan_test

import (
	"io"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/distorch/distorch/cmd/internal/cli"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/planview"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/placement/report"
)

// The tables of plans fit a terminal, and lose nothing elsewhere.
func TestPlanTablesFitTheTerminal(t *testing.T) {
	t.Parallel()
	const columns = 80
	stage := view.Stage{Node: "attic", Stage: report.Stage{
		DeviceAssignment: report.DeviceAssignment{Device: "cuda:0", Class: "native/1/bf16", PeakBytes: 25_600_000, Compute: 0.348}, FirstBlock: 12, Blocks: 44, Tail: true, Hop: 0.00267,
	}}
	view := planview.Plan{ModelName: "demo", DType: "bf16", Stages: []view.Stage{stage}}
	const file = "examples/clusters/workshop-eight-hosts.yaml"
	for name, write := range map[string]func(io.Writer) error{
		"of the cluster": view.Write,
		"of a file": func(w io.Writer) error {
			env := &cmdutil.Env{Stdout: w, Stderr: io.Discard}
			if code := cli.Run(t.Context(), env, []string{"plan", "--model", "wan2.1-14b", "--cluster", file, "--max-pipelines", "1", "--explain"}); code != 0 {
				t.Errorf("exit code %d", code)
			}
			return nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			var narrow, wide strings.Builder
			for _, w := range []io.Writer{output.Sized{Writer: &narrow, Columns: columns}, &wide} {
				if err := write(w); err != nil {
					t.Fatal(err)
				}
			}
			_, after, found := strings.Cut(narrow.String(), "STAGE ")
			table, _, _ := strings.Cut(after, "\none host:")
			if header, _, _ := strings.Cut(after, "\n"); !found || !strings.Contains(header, "COMPUTE") {
				t.Errorf("no table of stages:\n%s", narrow.String())
			}
			for line := range strings.Lines(table) {
				// sentences flow as the terminal breaks them
				if n := utf8.RuneCountInString(line); n > columns && !strings.Contains(line, ": ") && !strings.HasPrefix(line, "forecast ") {
					t.Errorf("%d characters: %s", n, line)
				}
			}
			if !strings.Contains(wide.String(), "HOP") {
				t.Errorf("elsewhere than on a terminal:\n%s", wide.String())
			}
		})
	}
}
