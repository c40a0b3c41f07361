// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchfiles

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestTwoStarsMatchAnyNumberOfFolders(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, name := range []string{"p/a.png", "p/s/b.png", "p/s/t/c.png", "p/s/t/d.jpg", "p/.hidden/e.png"} {
		os.MkdirAll(filepath.Dir(name), 0o700)
		os.WriteFile(name, nil, 0o600)
	}
	for pattern, want := range map[string]string{
		"p/**/*.png":    "p/a.png p/s/b.png p/s/t/c.png",
		"**/**/t/*.jpg": "p/s/t/d.jpg",
		"p/s/**":        "p/s/b.png p/s/t/c.png p/s/t/d.jpg",
		"p/*/*.png":     "p/s/b.png",
	} {
		if got := filepath.ToSlash(strings.Join(ListFiles(pattern), " ")); got != want {
			t.Errorf("%s: %s, want %s", pattern, got, want)
		}
	}
}

func TestImageIsNoListOfValues(t *testing.T) {
	if _, _, err := ParseFile("in.png", []byte("\x89PNG"), "image"); err == nil || !strings.Contains(err.Error(), "leave out the @") {
		t.Errorf("error: %v", err)
	}
}
