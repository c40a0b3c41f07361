// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package dirlist finds files by the start and the end of their names.
//
// filepath.Glob would also treat the folder as a pattern, and find nothing in "D:\[AI]". Any package may import
// this one.
package dirlist

import (
	"os"
	"path/filepath"
	"strings"
)

// Find returns the sorted paths of the entries of dir whose names have the prefix and the suffix.
func Find(dir, prefix, suffix string) (paths []string) {
	entries, _ := os.ReadDir(dir) // as in filepath.Glob, an unreadable folder is empty
	for _, entry := range entries {
		if rest, ok := strings.CutPrefix(entry.Name(), prefix); ok && strings.HasSuffix(rest, suffix) {
			paths = append(paths, filepath.Join(dir, entry.Name()))
		}
	}
	return paths
}
