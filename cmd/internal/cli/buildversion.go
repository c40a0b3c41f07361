// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"cmp"
	"regexp"
	"runtime/debug"
	"strings"

	carried "github.com/distorch/distorch"
)

// buildVersion returns stamp, or else a version that all builds of one commit share:
// 0.2.0 for the tagged release, 0.2.0+7622bbe2c9f3 for any other commit.
func buildVersion(stamp string) string {
	return cmp.Or(stamp, versionFrom(carried.Release(), goVersion()))
}

// goVersion is the version that Go gave this module: a tag or a pseudo-version
// after `go install PATH@VERSION`, else "(devel)".
func goVersion() string {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return ""
	}
	return info.Main.Version
}

// pseudo is the end of a pseudo-version: time, commit, and whether files differ.
var pseudo = regexp.MustCompile(`[-.][0-9]{14}-([0-9a-f]{12})(\+dirty)?$`)

// versionFrom is the version by the release's number and Go's own of the module.
func versionFrom(release, module string) string {
	if module == "v"+release {
		return release
	}
	if m := pseudo.FindStringSubmatch(module); m != nil {
		return release + "+" + m[1] + strings.Replace(m[2], "+", ".", 1)
	}
	return release + "+devel"
}
