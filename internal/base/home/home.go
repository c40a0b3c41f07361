// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package home expands ~ in paths that no shell has expanded: paths from configuration files, environment
// variables, list flags and the Windows shells.
//
// Any package may import it. It imports only the standard library.
package home

import (
	"os"
	"path/filepath"
	"strings"
)

// Expand is a path with the user's folder for a leading ~. Without such a folder
// the path stays as it is.
func Expand(path string) string {
	rest, ok := strings.CutPrefix(path, "~")
	if !ok || rest != "" && !os.IsPathSeparator(rest[0]) {
		return path
	}
	dir, err := os.UserHomeDir()
	if err != nil {
		return path
	}
	return filepath.Join(dir, rest)
}
