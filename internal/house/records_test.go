// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"bytes"
	"compress/gzip"
	"flag"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

var recordNames = flag.String("record-names", "", "at a release: write its new names to `NAME`.txt.gz in testdata/names")

// readRecords returns the lines of all releases in a folder of records.
func readRecords(t *testing.T, folder string) map[string]bool {
	t.Helper()
	files, _ := filepath.Glob(filepath.Join(folder, "*.txt.gz"))
	if len(files) == 0 {
		t.Fatalf("%s has no records", folder)
	}
	lines := map[string]bool{}
	for _, file := range files {
		r, err := gzip.NewReader(strings.NewReader(contents(t, "internal/house/"+file)))
		if err != nil {
			t.Fatalf("%s: %v", file, err)
		}
		text, err := io.ReadAll(r)
		if err != nil {
			t.Fatalf("%s: %v", file, err)
		}
		for line := range strings.Lines(string(text)) {
			lines[strings.TrimSpace(line)] = true
		}
	}
	return lines
}

// writeRecord records the lines that no earlier release has.
func writeRecord(t *testing.T, folder, name string, current map[string]bool) {
	t.Helper()
	released := readRecords(t, folder)
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	for _, line := range slices.Sorted(maps.Keys(current)) {
		if !released[line] {
			fmt.Fprintln(w, line)
		}
	}
	w.Close()
	path := filepath.Join(folder, name+".txt.gz")
	if _, err := os.Stat(path); err == nil {
		t.Fatalf("%s exists; the record of a release never changes", path)
	}
	if err := os.WriteFile(path, b.Bytes(), 0o644); err != nil {
		t.Fatal(err)
	}
}
