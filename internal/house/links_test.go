// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

var (
	fenced   = regexp.MustCompile("(?s)```.*?```")
	heading  = regexp.MustCompile(`(?m)^#+ (.*)$`)
	linked   = regexp.MustCompile(`\]\(([^)\s]+)\)`)
	linkText = regexp.MustCompile(`\[([^\]]*)\]\([^)]*\)`)
	unnamed  = regexp.MustCompile(`[^\pL\pN_\- ]`)
)

// TestLinks: what the documents link to is there, headings included.
func TestLinks(t *testing.T) {
	var pages []string
	sources(t, func(name string, _ fs.FileInfo) {
		if strings.HasSuffix(name, ".md") {
			pages = append(pages, filepath.Join(root, name))
		}
	})
	read := func(page string) string {
		b, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		return string(b)
	}
	links := 0
	for _, page := range pages {
		for _, m := range linked.FindAllStringSubmatch(read(page), -1) {
			if strings.Contains(m[1], "://") || strings.HasPrefix(m[1], "mailto:") {
				continue
			}
			links++
			to, anchor, _ := strings.Cut(m[1], "#")
			at := page
			if to != "" {
				at = filepath.Join(filepath.Dir(page), to)
			}
			if _, err := os.Stat(at); err != nil {
				t.Errorf("%s links to %s, which is not there", page, m[1])
			} else if anchor != "" && strings.HasSuffix(at, ".md") && !anchors(read(at))[anchor] {
				t.Errorf("%s links to %s: there is no such heading", page, m[1])
			}
		}
	}
	if links < 100 {
		t.Errorf("%d links in %d documents", links, len(pages))
	}
}

// anchors are the headings of a document as links name them.
func anchors(text string) map[string]bool {
	out := map[string]bool{}
	for _, m := range heading.FindAllStringSubmatch(fenced.ReplaceAllString(text, ""), -1) {
		plain := strings.ToLower(linkText.ReplaceAllString(strings.TrimSpace(m[1]), "$1"))
		out[strings.ReplaceAll(unnamed.ReplaceAllString(plain, ""), " ", "-")] = true
	}
	return out
}
