// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import "strings"

// ComfyUI saves and loads a file whose name contains "..", but its GET /view refuses that name. The pool could
// then neither copy a result nor verify an input. Names on a worker therefore have dotSeparator between two dots.
// It is removed from messages and metadata like a relocation.
const dotSeparator = "~distorch~"

// replaceDots replaces each dot that precedes another dot.
func replaceDots(name, replacement string) string {
	for strings.Contains(name, "..") {
		name = strings.ReplaceAll(name, "..", replacement+".")
	}
	return name
}

// separateDots returns a path with dotSeparator between the dots of its last element.
func separateDots(name string) string {
	i := strings.LastIndexAny(name, `/\`) + 1
	if name[i:] == ".." {
		return name
	}
	return name[:i] + replaceDots(name[i:], "."+dotSeparator)
}

// separatePrefixDots returns g with separateDots applied to each filename_prefix, and whether that changed any.
func (g graph) separatePrefixDots() (_ graph, isChanged bool) {
	for _, id := range g.ids {
		prefix := g.nodes[id].inputs.Text("filename_prefix")
		if separated := separateDots(prefix); separated != prefix {
			if !isChanged {
				g, isChanged = g.clone(), true
			}
			g.nodes[id].inputs.Set("filename_prefix", quote(separated))
		}
	}
	return g, isChanged
}
