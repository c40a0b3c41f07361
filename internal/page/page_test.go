// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package page

import (
	"io/fs"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"
)

func TestIndexRefersToEmbeddedFilesByRelativePaths(t *testing.T) {
	index, err := fs.ReadFile(Files, "index.html")
	if err != nil {
		t.Fatal(err)
	}
	found := 0
	for _, match := range regexp.MustCompile(`(?:src|href)="([^"]+)"`).FindAllStringSubmatch(string(index), -1) {
		if strings.HasPrefix(match[1], "data:") {
			continue
		}
		found++
		if _, err := fs.Stat(Files, match[1]); err != nil {
			t.Errorf("%v; run make generate", err)
		}
	}
	if found != 2 {
		t.Errorf("index.html refers to %d files, want a script and a style sheet", found)
	}
}

func TestDigestCoversNamesAndContents(t *testing.T) {
	seen := map[string]bool{Digest(): true}
	for _, files := range []fstest.MapFS{
		{"page.js": {Data: []byte("a")}},
		{"page.js": {Data: []byte("b")}},
		{"page.css": {Data: []byte("a")}},
	} {
		digest := must(hashFiles(files))
		if seen[digest] {
			t.Errorf("%v has the digest of other files", files)
		}
		seen[digest] = true
	}
}
