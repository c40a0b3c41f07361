// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package calibration

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

// What one folder has, another one may go on with, also under the next build.
func TestCarried(t *testing.T) {
	from, to := Dir(filepath.Join(t.TempDir(), "a")), Dir(filepath.Join(t.TempDir(), "b"))
	old, newer, other := measured(machine(2), Quick, 1e9, 100), measured(machine(2), Quick, 2e9, 100), measured(machine(3), Quick, 3e9, 100)
	newer.Identity.Build, newer.Measured = "later", old.Measured.Add(time.Hour)
	for _, c := range []*Calibration{newer, old, other} {
		if _, err := from.Save(c); err != nil {
			t.Fatal(err)
		}
	}
	files, err := from.Files()
	if err != nil || len(files) != 3 {
		t.Fatalf("%d files, %v", len(files), err)
	}
	if err := to.Take(files); err != nil {
		t.Fatal(err)
	}
	next := machine(2)
	next.Build = "next"
	got := to.Former(next)
	newer.Identity = next
	if diff := cmp.Diff(newer, got); diff != "" {
		t.Errorf("(-newest of the machine +got):\n%s", diff)
	}
	if c := to.Former(machine(4)); c != nil {
		t.Errorf("another number of threads has %v", c)
	}
	for name, files := range map[string]map[string][]byte{
		"a path":   {"../0123456789abcdef.json": nil},
		"too much": {"0123456789abcdef.json": make([]byte, MostBytes+1)},
	} {
		if err := to.Take(files); err == nil {
			t.Errorf("%s is taken", name)
		}
	}
}
