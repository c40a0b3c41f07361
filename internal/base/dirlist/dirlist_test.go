// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package dirlist

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestFind(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "[AI]")
	for _, name := range []string{"[a].2.part", "[a].1.part", "[a].part", "a.1.part", "[a].1.png"} {
		if err := os.MkdirAll(filepath.Join(dir, name), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	want := []string{filepath.Join(dir, "[a].1.part"), filepath.Join(dir, "[a].2.part")}
	if got := Find(dir, "[a].", ".part"); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
