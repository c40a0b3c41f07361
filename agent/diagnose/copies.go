// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnose

import (
	"fmt"
	"strings"
)

// File is a model or LoRA with its copies on the nodes of a cluster.
type File struct {
	Name       string
	Difference string // the coordinator's description of how the copies differ; empty if none is known
	Copies     []Copy
}

// Copy is a file on a node.
type Copy struct {
	Node    string
	Path    string
	Read    bool   // the whole file was read, so it can be compared
	Problem string // why it could not be read
}

// Copies reports files whose copies differ between nodes, or cannot be read.
func Copies(files []File) []Finding {
	var out []Finding
	alike, unread := 0, []string{}
	for _, f := range files {
		if f.Difference != "" {
			out = append(out, Finding{Severity: Warning, Check: CheckCopies, Text: f.Difference, Mend: "copy the file again, then: distorch models verify " + f.Name})
		}
		whole := true
		for _, c := range f.Copies {
			whole = whole && c.Read
			if c.Problem != "" {
				out = append(out, Finding{Severity: Broken, Check: CheckCopies, Subject: c.Node, Text: fmt.Sprintf("%s cannot be read completely: %s", c.Path, c.Problem), Mend: "check that disk and copy the file again"})
			}
		}
		switch {
		case len(f.Copies) < 2:
		case !whole:
			unread = append(unread, f.Name)
		case f.Difference == "":
			alike++
		}
	}
	if len(unread) > 0 {
		const maxListed = 3
		text := strings.Join(unread[:min(len(unread), maxListed)], ", ")
		if n := len(unread) - maxListed; n > 0 {
			text += fmt.Sprintf(" and %d more", n)
		}
		out = append(out, Finding{Severity: Note, Check: CheckCopies, Text: "the copies of " + text + " are not compared yet: nodes hash their files when they are idle", Mend: "to compare them now: distorch models verify"})
	}
	if alike > 0 {
		out = append(out, Finding{Severity: OK, Check: CheckCopies, Text: "identical on all nodes that have them: " + plural(alike, "file")})
	}
	return out
}
