// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"io/fs"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// TestPagesAreNamed checks that README links the manual's index, that the index or the design
// pages' index links every page, and that the node reference names every example workflow.
func TestPagesAreNamed(t *testing.T) {
	if !strings.Contains(contents(t, "README.md"), "](docs/README.md)") {
		t.Error("README.md does not link docs/README.md")
	}
	sources(t, func(name string, _ fs.FileInfo) {
		page, inManual := strings.CutPrefix(name, "docs/")
		if !inManual || path.Ext(page) != ".md" || path.Dir(page) == "." {
			return
		}
		index := "docs/README.md"
		if path.Dir(page) == "design" && path.Base(page) != "README.md" {
			index, page = "docs/design/README.md", path.Base(page)
		}
		if !strings.Contains(contents(t, index), "]("+page+")") {
			t.Errorf("%s does not link %s", index, name)
		}
	})

	const reference = "docs/reference/comfyui-nodes.md"
	workflows, err := filepath.Glob(filepath.Join(root, "comfyui", "example_workflows", "*.json"))
	if err != nil || len(workflows) == 0 {
		t.Fatalf("%d example workflows found: %v", len(workflows), err)
	}
	text := contents(t, reference)
	for _, file := range workflows {
		name := strings.TrimSuffix(filepath.Base(file), ".json")
		if !regexp.MustCompile(`\b` + regexp.QuoteMeta(name) + `\b`).MatchString(text) {
			t.Errorf("%s does not name the example workflow %s", reference, name)
		}
	}
}

// TestTutorialsUseNoInternalTerm keeps the terms of the glossary's section on queues out of the
// tutorials, and also links to the design. Bold text is the label of a button, and does not count.
func TestTutorialsUseNoInternalTerm(t *testing.T) {
	_, section, _ := strings.Cut(contents(t, "docs/reference/glossary.md"), "\n## Queues\n")
	section, _, _ = strings.Cut(section, "\n## ")
	bold := regexp.MustCompile(`\*\*([^*]+)\*\*`)
	var terms []string
	for _, match := range bold.FindAllStringSubmatch(section, -1) {
		terms = append(terms, regexp.QuoteMeta(match[1]))
	}
	if len(terms) == 0 {
		t.Fatal("the glossary has no terms under Queues")
	}
	internalTerm := regexp.MustCompile(`(?i)\b(?:` + strings.Join(terms, "|") + `)s?\b`)
	sources(t, func(name string, _ fs.FileInfo) {
		if path.Dir(name) != "docs/tutorials" {
			return
		}
		text := contents(t, name)
		prose := bold.ReplaceAllString(codeText.ReplaceAllString(text, " "), " ")
		if found := internalTerm.FindAllString(prose, -1); found != nil {
			t.Errorf("%s uses the internal terms %q; say what the user sees instead", name, found)
		}
		if strings.Contains(text, "](../design/") {
			t.Errorf("%s links to the design; link to a guide or a concept instead", name)
		}
	})
}
