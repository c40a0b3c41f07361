// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"maps"
	"slices"
	"strings"
	"testing"
)

// requireOnlyExceptions fails for each finding that testdata/list does not have as a line, and for
// each line that is no longer found, so that the list can only shrink. The keys of found are the
// findings, and its values are the places where they were seen.
func requireOnlyExceptions(t *testing.T, list string, found map[string]string, fix string) {
	t.Helper()
	list = "internal/house/testdata/" + list
	listed := map[string]bool{}
	for line := range strings.Lines(contents(t, list)) {
		if line = strings.TrimSpace(line); line == "" || line[0] == '#' {
			continue
		}
		listed[line] = true
		if _, ok := found[line]; !ok {
			t.Errorf("stale exception [%s]: delete it from %s", line, list)
		}
	}
	for _, finding := range slices.Sorted(maps.Keys(found)) {
		if !listed[finding] {
			t.Errorf("new finding [%s] at %s: %s", finding, found[finding], fix)
		}
	}
}
