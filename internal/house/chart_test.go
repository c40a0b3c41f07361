// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"
)

var update = flag.Bool("update", false, "rewrite the values in charts/distorch/README.md")

const (
	chartPage   = "charts/distorch/README.md"
	chartMarker = "<!-- values: go test ./internal/house -run TestChartPage -update -->\n"
)

// usual says what keys are that every Kubernetes chart has: values.yaml need not.
var usual = map[string]string{
	"enabled":           "Whether the chart creates it.",
	"pullPolicy":        "`Always`, `IfNotPresent` or `Never`.",
	"resources":         "Resource requests and limits of the container.",
	"nodeSelector":      "Labels of the nodes on which the pods may run.",
	"tolerations":       "Tolerations of the pods.",
	"priorityClassName": "Priority class of the pods.",
	"annotations":       "Annotations of the object.",
	"className":         "Empty: the cluster's default.",
	"size":              "Size of each volume claim.",
	"image":             "Reference of the image.",
}

// TestChartPage: the chart's page has every value of values.yaml, with its default and
// what the comment above it says.
func TestChartPage(t *testing.T) {
	var document yaml.Node
	if err := yaml.Unmarshal([]byte(contents(t, "charts/distorch/values.yaml")), &document); err != nil {
		t.Fatal(err)
	}
	var page strings.Builder
	sections := document.Content[0].Content
	for i := 0; i < len(sections); i += 2 {
		key, value := sections[i], sections[i+1]
		said := comment(key)
		if said == "" {
			t.Errorf("values.yaml: %s has no comment", key.Value)
		}
		fmt.Fprintf(&page, "\n### `%s`\n\n%s", key.Value, written(t, said))
		if !nested(value) {
			fmt.Fprintf(&page, "\nDefault: `%s`\n", inline(t, value))
			continue
		}
		page.WriteString("\n| value | default | meaning |\n|---|---|---|\n")
		page.WriteString(strings.Join(rowsOf(t, key.Value, value), ""))
	}
	before, after, found := strings.Cut(contents(t, chartPage), chartMarker)
	if !found {
		t.Fatalf("%s has no line %s", chartPage, chartMarker)
	}
	if after == page.String() {
		return
	}
	if !*update {
		t.Fatalf("%s does not say what values.yaml does; go test ./internal/house -run TestChartPage -update", chartPage)
	}
	if err := os.WriteFile(filepath.Join(root, filepath.FromSlash(chartPage)), []byte(before+chartMarker+page.String()), 0o600); err != nil {
		t.Fatal(err)
	}
}

// rowsOf are a table's rows: a value with others below it has one if it has a comment.
func rowsOf(t *testing.T, above string, mapping *yaml.Node) (rows []string) {
	t.Helper()
	for i := 0; i < len(mapping.Content); i += 2 {
		key, value := mapping.Content[i], mapping.Content[i+1]
		name, said := above+"."+key.Value, strings.Join(strings.Fields(comment(key)), " ")
		if nested(value) && key.Value != "resources" {
			if said != "" {
				rows = append(rows, fmt.Sprintf("| `%s` | | %s |\n", name, cell(said)))
			}
			rows = append(rows, rowsOf(t, name, value)...)
			continue
		}
		if said == "" {
			said = usual[key.Value]
		}
		if said == "" {
			t.Errorf("values.yaml: %s has no comment", name)
		}
		rows = append(rows, fmt.Sprintf("| `%s` | `%s` | %s |\n", name, inline(t, value), cell(said)))
	}
	return rows
}

// nested: its parts have lines, and comments, of their own.
func nested(value *yaml.Node) bool {
	return value.Kind == yaml.MappingNode && value.Style&yaml.FlowStyle == 0 && len(value.Content) > 0
}

// comment is what stands above a key, without its signs.
func comment(key *yaml.Node) string {
	var lines []string
	for line := range strings.Lines(key.HeadComment) {
		lines = append(lines, strings.TrimPrefix(strings.TrimPrefix(strings.TrimRight(line, "\n"), "#"), " "))
	}
	return strings.Join(lines, "\n")
}

func cell(text string) string { return strings.ReplaceAll(text, "|", `\|`) }

// written is a comment as Markdown: indented paragraphs are examples, and what stands in
// two columns is a table.
func written(t *testing.T, text string) string {
	t.Helper()
	var out []string
	for paragraph := range strings.SplitSeq(text, "\n\n") {
		lines := strings.Split(paragraph, "\n")
		name, _, columns := strings.Cut(lines[0], "  ")
		switch {
		case strings.HasPrefix(lines[0], "  "):
			out = append(out, "```yaml\n"+strings.ReplaceAll(strings.TrimPrefix(paragraph, "  "), "\n  ", "\n")+"\n```\n")
		case columns && name != "":
			table := "| key | meaning |\n|---|---|"
			for _, line := range lines {
				if name, said, ok := strings.Cut(line, "  "); ok && name != "" {
					table += fmt.Sprintf(" |\n| `%s` | %s", strings.ReplaceAll(name, ", ", "`, `"), cell(strings.TrimSpace(said)))
				} else if !ok {
					t.Errorf("values.yaml: put two spaces after the key in %q, or indent the line", line)
				} else {
					table += " " + cell(strings.TrimSpace(line))
				}
			}
			out = append(out, strings.Replace(table, "|---|---| |", "|---|---|", 1)+" |\n")
		default:
			out = append(out, strings.Join(lines, " ")+"\n")
		}
	}
	return strings.Join(out, "\n")
}

// inline is a value on one line.
func inline(t *testing.T, value *yaml.Node) string {
	t.Helper()
	flow := *value
	if flow.Kind != yaml.ScalarNode {
		flow.Style |= yaml.FlowStyle
	}
	text, err := yaml.Marshal(&flow)
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimSpace(string(text))
}

var metric = regexp.MustCompile(`distorch_[a-z_]+`)

// TestChartWatches: docs/guides/monitoring.md links the chart's alerts, and the alerts and
// the dashboard query only metrics that exist.
func TestChartWatches(t *testing.T) {
	alerts := contents(t, "charts/distorch/files/alerts.yaml")
	if !strings.Contains(contents(t, "docs/guides/monitoring.md"), "charts/distorch/files/alerts.yaml)") {
		t.Error("docs/guides/monitoring.md does not link charts/distorch/files/alerts.yaml")
	}
	var source strings.Builder
	for _, file := range []string{"events", "gauges", "metrics"} {
		source.WriteString(contents(t, "cmd/internal/metrics/"+file+".go"))
	}
	for _, name := range metric.FindAllString(alerts+contents(t, "charts/distorch/files/dashboard.json"), -1) {
		for _, of := range []string{"_bucket", "_sum", "_count"} { // a histogram's
			name = strings.TrimSuffix(name, of)
		}
		if !strings.Contains(source.String(), `"`+name+`"`) {
			t.Errorf("there is no metric %s", name)
		}
	}
}
