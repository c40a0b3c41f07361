// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"os"
	"slices"
	"strings"
	"testing"
)

// content is that of a file of the chart.
func content(t *testing.T, files []file, name string) string {
	t.Helper()
	i := slices.IndexFunc(files, func(f file) bool { return f.name == name })
	if i < 0 {
		t.Fatalf("the chart has no %s", name)
	}
	return string(files[i].content)
}

// TestChart packs the chart of this tree for a release and for a registry.
func TestChart(t *testing.T) {
	t.Chdir("../..")
	number, err := os.ReadFile("VERSION")
	if err != nil {
		t.Fatal(err)
	}
	text, err := os.ReadFile("charts/distorch/Chart.yaml")
	if err != nil {
		t.Fatal(err)
	}
	version := strings.TrimSpace(string(number))
	for _, want := range []string{"\nversion: " + version + "\n", "\nappVersion: \"" + version + "\"\n"} {
		if !strings.Contains(string(text), want) {
			t.Errorf("charts/distorch/Chart.yaml lacks %q, which the file VERSION says", want)
		}
	}

	files, registry, err := (&release{version: "9.9.9+abc"}).chart()
	if err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(content(t, files, "distorch/values.yaml"), "\n  registry: "+registry+"\n") || registry != "localhost" {
		t.Errorf("the chart's registry is said to be %q", registry)
	}
	if files[0].name != "distorch/Chart.yaml" && files[0].name != "distorch/.helmignore" {
		t.Errorf("the chart begins with %s", files[0].name)
	}
	for _, f := range files {
		if strings.HasPrefix(f.name, "distorch/ci/") || strings.HasPrefix(f.name, "distorch/tests/") {
			t.Errorf("the chart has %s, which .helmignore leaves out", f.name)
		}
	}
	chart := content(t, files, "distorch/Chart.yaml")
	for _, want := range []string{"\nversion: \"9.9.9+abc\"\n", "\nappVersion: \"9.9.9+abc\"\n"} {
		if !strings.Contains(chart, want) {
			t.Errorf("Chart.yaml lacks %q:\n%s", want, chart)
		}
	}

	files, registry, err = (&release{version: "9.9.9", registry: "registry.test:5000/ai"}).chart()
	if err != nil {
		t.Fatal(err)
	}
	if values := content(t, files, "distorch/values.yaml"); registry != "registry.test:5000/ai" || !strings.Contains(values, "\n  registry: \"registry.test:5000/ai\"\n") {
		t.Errorf("the chart's registry is %q, its values are\n%s", registry, values)
	}
}
