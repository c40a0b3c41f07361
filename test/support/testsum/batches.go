// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"errors"
	"path"
	"path/filepath"
	"slices"
	"strconv"
)

// invocations returns the arguments of each `go test` that testsum runs for its own arguments.
//
// After -binaries DIR, go keeps the test binaries in DIR and links only those that are out of
// date. It names a binary after the last element of the import path, and refuses two packages of
// one name. The n-th package of a name therefore runs in the n-th invocation, with its own folder.
func invocations(args []string) ([][]string, error) {
	if len(args) == 0 || args[0] != "-binaries" {
		return [][]string{args}, nil
	}
	end := slices.Index(args, "--")
	if end < 2 || end == len(args)-1 {
		return nil, errors.New("no packages to test: use -binaries DIR [FLAGS] -- PACKAGES, with a package that exists")
	}
	dir, flags, packages := args[1], args[2:end], args[end+1:]
	var all [][]string
	seen := map[string]int{}
	for _, pkg := range packages {
		n := seen[path.Base(pkg)]
		seen[path.Base(pkg)]++
		if n == len(all) {
			folder := filepath.Join(dir, strconv.Itoa(n)) + string(filepath.Separator)
			// With -o, go no longer omits the debug information, which is slow to link.
			all = append(all, slices.Concat([]string{"-o", folder, "-ldflags=-s -w"}, flags))
		}
		all[n] = append(all[n], pkg)
	}
	return all, nil
}
