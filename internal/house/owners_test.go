// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"go/ast"
	"io/fs"
	"path"
	"slices"
	"strings"
	"testing"
)

// selectors calls visit for every x.name in the Go files that are neither tests nor generated.
// The qualifier is "" unless x is a plain identifier.
func selectors(t *testing.T, include func(file string) bool, visit func(file string, line int, qualifier, name string)) {
	t.Helper()
	sources(t, func(file string, _ fs.FileInfo) {
		if path.Ext(file) != ".go" || strings.HasSuffix(file, "_test.go") || strings.HasSuffix(file, ".pb.go") || strings.Contains(file, "testdata/") || !include(file) {
			return
		}
		set, f := parse(t, file)
		ast.Inspect(f, func(n ast.Node) bool {
			if s, ok := n.(*ast.SelectorExpr); ok {
				qualifier := ""
				if x, ok := s.X.(*ast.Ident); ok {
					qualifier = x.Name
				}
				visit(file, set.Position(s.Pos()).Line, qualifier, s.Sel.Name)
			}
			return true
		})
	})
}

// TestWiringOnly checks that assemble starts no ticker and watches no key.
func TestWiringOnly(t *testing.T) {
	banned := []string{"time.NewTicker", "time.Tick", "time.NewTimer", "time.After", "time.AfterFunc", "time.Sleep", "backoff.Sleep", "backoff.Retry", "coordinator.Follow"}
	seen := false
	selectors(t, func(file string) bool { return within(file, "cmd/internal/assemble") }, func(file string, line int, qualifier, name string) {
		seen = true
		if slices.Contains(banned, qualifier+"."+name) || strings.HasPrefix(name, "Watch") {
			t.Errorf("%s:%d uses %s.%s; move the loop to the package of its subsystem", file, line, qualifier, name)
		}
	})
	if !seen {
		t.Error("no file of assemble was checked")
	}
}

// TestOwners checks that a decision is made in one place: only the planner calls the solver, and
// only the failure detector's packages touch quarantine records.
func TestOwners(t *testing.T) {
	owners := map[string][]string{
		"placement.Place": {"placement", "bench"},
		"store.BlameKey":  {"coordinator/internal/monitor"},
		// Package reconcile has a field of this name, for the records that quarantine has converted.
		".Blames": {"store", "coordinator/internal/quarantine", "coordinator/reconcile"},
	}
	selectors(t, func(string) bool { return true }, func(file string, line int, qualifier, name string) {
		for _, use := range []string{qualifier + "." + name, "." + name} {
			if folders := owners[use]; folders != nil && !slices.ContainsFunc(folders, func(folder string) bool { return within(file, folder) }) {
				t.Errorf("%s:%d uses %s, which belongs to %s", file, line, use, strings.Join(folders, ", "))
			}
		}
	})
}
