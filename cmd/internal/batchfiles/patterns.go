// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchfiles

import (
	"cmp"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

var digits = regexp.MustCompile(`[0-9]+`)

// ListFiles returns the files in a folder, or those that match a pattern with * and ?, in natural order.
// Both kinds of slash separate folders, and patterns ignore case, on every system. Brackets stand for
// themselves, and ** for any number of folders. Hidden files are left out, and a folder yields only its
// media if it has any.
func ListFiles(pattern string) []string {
	pattern = filepath.FromSlash(strings.ReplaceAll(pattern, `\`, "/"))
	var paths []string
	if IsPattern(pattern) {
		paths = matchPaths(pattern)
	} else {
		paths = matchPaths(filepath.Join(pattern, "*"))
		if slices.ContainsFunc(paths, IsMedia) {
			paths = slices.DeleteFunc(paths, func(path string) bool { return !IsMedia(path) })
		}
	}
	paths = slices.DeleteFunc(paths, func(path string) bool { return !IsFile(path) })
	keys := map[string]string{}
	for _, path := range paths {
		keys[path] = digits.ReplaceAllStringFunc(strings.ToLower(path), func(n string) string {
			return strings.Repeat("0", max(0, 20-len(n))) + n
		})
	}
	slices.SortFunc(paths, func(a, b string) int { return cmp.Or(strings.Compare(keys[a], keys[b]), strings.Compare(a, b)) })
	return slices.Compact(paths)
}

// IsPattern reports whether a path has a wildcard.
func IsPattern(path string) bool { return strings.ContainsAny(path, "*?") }

// IsFile reports whether path is a regular file, or a link to one.
func IsFile(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular()
}

// IsFolder reports whether path is a folder, or a link to one.
func IsFolder(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// matchPaths returns the files and folders that match a pattern. Unlike filepath.Glob, it has no character
// classes, because folders such as "photos [2024]" are common.
func matchPaths(pattern string) (paths []string) {
	if !IsPattern(pattern) || filepath.Dir(pattern) == pattern {
		return []string{pattern}
	}
	if filepath.Base(pattern) == "**" {
		for _, dir := range matchPaths(filepath.Dir(pattern)) {
			paths = append(paths, listTree(dir)...)
		}
		return paths
	}
	wildcards := strings.NewReplacer(`\*`, ".*", `\?`, ".")
	matches, err := regexp.Compile("(?is)^" + wildcards.Replace(regexp.QuoteMeta(filepath.Base(pattern))) + "$")
	if err != nil { // The pattern is not UTF-8.
		return nil
	}
	for _, dir := range matchPaths(filepath.Dir(pattern)) {
		entries, _ := os.ReadDir(dir) //nolint:errcheck // A file or a missing folder has no matches.
		for _, entry := range entries {
			if matches.MatchString(entry.Name()) && !isHidden(entry) {
				paths = append(paths, filepath.Join(dir, entry.Name()))
			}
		}
	}
	return paths
}

// listTree returns a path and everything below it that is not hidden. It follows no link below that path.
func listTree(root string) []string {
	paths := []string{root}
	entries, _ := os.ReadDir(root) //nolint:errcheck // A file or a missing folder has nothing below it.
	for _, entry := range entries {
		switch path := filepath.Join(root, entry.Name()); {
		case isHidden(entry):
		case entry.IsDir():
			paths = append(paths, listTree(path)...)
		default:
			paths = append(paths, path)
		}
	}
	return paths
}

func isHidden(entry fs.DirEntry) bool {
	name := strings.ToLower(entry.Name())
	return name[0] == '.' || name == "thumbs.db" || name == "desktop.ini"
}
