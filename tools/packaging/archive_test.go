// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bytes"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

// TestArchivesRepeat: the same files give the same bytes, on any day.
func TestArchivesRepeat(t *testing.T) {
	files := []file{{"distorch/LICENSE", []byte("terms"), false}, {"distorch/distorch", bytes.Repeat([]byte("program"), 1000), true}}
	for name, pack := range map[string]func(io.Writer, time.Time, []file) error{"tar.gz": tarred, "zip": zipped} {
		var all [2]bytes.Buffer
		for i := range all {
			if err := pack(&all[i], time.Unix(1790000000, 0).UTC(), files); err != nil {
				t.Fatal(err)
			}
		}
		if !bytes.Equal(all[0].Bytes(), all[1].Bytes()) {
			t.Errorf("two %s of the same files differ", name)
		}
	}
}

func TestPackageVersion(t *testing.T) {
	at := time.Unix(1790000000, 0).UTC()
	got := []string{(&release{version: "0.2.0", date: at}).packageVersion(), (&release{version: "0.2.0+7622bbe2c9f3", date: at}).packageVersion()}
	if diff := cmp.Diff([]string{"0.2.0", "0.2.0+20260921141320.7622bbe2c9f3"}, got); diff != "" {
		t.Error(diff)
	}
}

func TestIgnore(t *testing.T) {
	ignored := ignore([]byte("# not for users\ntests/\n/docs/*.md\n*.toml\n"))
	var left []string
	for _, name := range []string{"__init__.py", "tests/", "js/tests", "docs/a.md", "a.md", "x.toml", "__pycache__/", ".git/", "js/__pycache__/"} {
		if !ignored(strings.TrimSuffix(name, "/"), strings.HasSuffix(name, "/")) {
			left = append(left, name)
		}
	}
	if diff := cmp.Diff([]string{"__init__.py", "js/tests", "a.md"}, left); diff != "" {
		t.Error(diff)
	}
}
