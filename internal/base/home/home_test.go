// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package home

import (
	"path/filepath"
	"runtime"
	"testing"
)

func TestExpand(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("HOME", dir)
	t.Setenv("USERPROFILE", dir)
	for in, want := range map[string]string{
		"~": dir, "~/models": filepath.Join(dir, "models"), "~/": dir, "/a/~/b": "/a/~/b", "~anna/models": "~anna/models", "": "", "models~": "models~",
	} {
		if got := Expand(in); got != want {
			t.Errorf("%q is %q, want %q", in, got, want)
		}
	}
	want := `~\models` // a name like any other where \ separates nothing
	if runtime.GOOS == "windows" {
		want = filepath.Join(dir, "models")
	}
	if got := Expand(`~\models`); got != want {
		t.Errorf(`~\models is %q, want %q`, got, want)
	}
	t.Setenv("HOME", "")
	t.Setenv("USERPROFILE", "")
	if got := Expand("~/models"); got != "~/models" {
		t.Errorf("without a home ~/models is %q", got)
	}
}
