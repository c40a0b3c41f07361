// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

func TestInvocations(t *testing.T) {
	for args, want := range map[string][]string{
		"-run X ./a": {"-run X ./a"},
		"-binaries d -race -- m/a/wire m/b m/c/wire m/d/b m/wire m/e": {
			"-o d/0/ -ldflags=-s -w -race m/a/wire m/b m/e",
			"-o d/1/ -ldflags=-s -w -race m/c/wire m/d/b",
			"-o d/2/ -ldflags=-s -w -race m/wire",
		},
		"-binaries d -race --": nil,
		"-binaries d m/a":      nil,
		"-binaries -- m/a":     nil,
	} {
		all, err := invocations(strings.Fields(args))
		var got []string
		for _, one := range all {
			got = append(got, filepath.ToSlash(strings.Join(one, " ")))
		}
		if !slices.Equal(got, want) || (err != nil) != (want == nil) {
			t.Errorf("%s: got %q and %v, want %q", args, got, err, want)
		}
	}
}
