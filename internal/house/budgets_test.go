// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"fmt"
	"io/fs"
	"path"
	"strings"
	"testing"
)

// lineBudgets limit the lines outside tests of the packages that tend to collect subsystems.
// A key is a pattern of path.Match, and its budget holds for each package that matches.
var lineBudgets = map[string]int{
	"cmd/distorch":                100,
	"cmd/internal/cli/*":          2500,
	"cmd/internal/assemble":       2400,
	"cmd/internal/ha":             1500,
	"cmd/internal/kubernetes":     1300,
	"coordinator":                 5000,
	"coordinator/internal/health": 850,
	"agent":                       2800,
	"agent/internal/modelfiles":   1350,
	"agent/internal/rates":        800,
	"agent/internal/stepcache":    350,
	"internal/planner":            1000,
}

func TestPackageBudgets(t *testing.T) {
	lines := map[string]int{}
	sources(t, func(name string, _ fs.FileInfo) {
		if path.Ext(name) == ".go" && !strings.HasSuffix(name, "_test.go") {
			lines[path.Dir(name)] += strings.Count(contents(t, name), "\n")
		}
	})
	found := map[string]string{}
	for pattern, budget := range lineBudgets {
		matched := false
		for dir, n := range lines {
			if ok, _ := path.Match(pattern, dir); ok {
				matched = true
				if n > budget { // An exception is rounded up to 100 lines, and so cannot grow freely.
					found[fmt.Sprint(dir, " ", (n+99)/100*100)] = fmt.Sprintf("%d lines, budget %d", n, budget)
				}
			}
		}
		if !matched {
			t.Errorf("no package matches the budget for %s", pattern)
		}
	}
	requireOnlyExceptions(t, "budgets.txt", found, "move a subsystem into a package of its own")
}
