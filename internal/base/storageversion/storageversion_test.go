// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package storageversion

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

var errKilled = errors.New("killed")

// disk holds a record and two items, each with the version of its form. Its writes fail once the budget is spent.
type disk struct {
	record []byte
	items  [2]int
	budget int
}

func (d *disk) write(change func()) error {
	if d.budget == 0 {
		return errKilled
	}
	d.budget--
	change()
	return nil
}

// place has steps to the versions 2 and 4. Version 3 changes nothing.
func (d *disk) place() Place {
	convert := func(from, to int) Step {
		return func(context.Context) error {
			for i, form := range d.items {
				if form != from {
					continue
				}
				if err := d.write(func() { d.items[i] = to }); err != nil {
					return err
				}
			}
			return nil
		}
	}
	return Place{
		Name: "the disk", Steps: map[int]Step{2: convert(1, 2), 4: convert(2, 4)},
		Load: func(context.Context) ([]byte, error) { return d.record, nil },
		Swap: func(_ context.Context, old, next []byte) error {
			if !bytes.Equal(old, d.record) {
				return ErrChanged
			}
			return d.write(func() { d.record = next })
		},
	}
}

func TestMigrationSurvivesAKillBeforeEachWrite(t *testing.T) {
	const writes = 3*2 + 2*2 // two records for each version, and two items for each step
	for budget := range writes + 1 {
		d := &disk{items: [2]int{1, 1}, budget: budget}
		if err := d.place().Migrate(t.Context(), 4, "v4"); errors.Is(err, errKilled) != (budget < writes) {
			t.Fatalf("with %d writes: %v", budget, err)
		}
		newest := slices.Max(d.items[:])
		if _, err := d.place().Read(t.Context(), newest-1); err == nil {
			t.Errorf("after %d writes, a release of version %d opens the items %v", budget, newest-1, d.items)
		}
		d.budget = writes
		if err := d.place().Migrate(t.Context(), 4, "v4"); err != nil {
			t.Fatal(err)
		}
		if r, err := d.place().Read(t.Context(), 4); err != nil || r != (Record{Version: 4, Release: "v4"}) || d.items != [2]int{4, 4} {
			t.Errorf("killed after %d writes and started again: %+v, items %v, %v", budget, r, d.items, err)
		}
	}
}

func TestMigrationNeverLowersAnotherProcessesVersion(t *testing.T) {
	d, newer := &disk{budget: 10}, Record{Version: 3, Release: "v3"}.Encode()
	p := d.place()
	p.Steps[2] = func(context.Context) error { d.record = newer; return nil }
	err := p.Migrate(t.Context(), 2, "v2")
	if _, isTooNew := errors.AsType[*TooNewError](err); !isTooNew || !bytes.Equal(d.record, newer) {
		t.Errorf("%v, with the record %s", err, d.record)
	}
}

func TestDataDirectory(t *testing.T) {
	dir := t.TempDir()
	if r, err := ReadDir(dir); err != nil || r.Version != 1 {
		t.Errorf("without a record: %+v, %v", r, err)
	}
	if err := InDir(dir).Migrate(t.Context(), Current, "v1"); err != nil {
		t.Fatal(err)
	}
	if r, err := ReadDir(dir); err != nil || r != (Record{Version: Current, Release: "v1"}) {
		t.Errorf("after a start: %+v, %v", r, err)
	}
	for content, want := range map[string]string{
		`{"version":99,"release":"9.0.0","later":1}`: "install distorch 9.0.0 or a newer one",
		`{"version":99}`: "has storage version 99",
		`{}`:             "is damaged",
		``:               "is damaged",
	} {
		if err := os.WriteFile(filepath.Join(dir, File), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := InDir(dir).Migrate(t.Context(), Current, "v1"); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want %q", content, err, want)
		}
	}
}
