// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalogue

import (
	"regexp"
	"slices"

	"github.com/distorch/distorch/internal/base/edits"
	"github.com/distorch/distorch/placement"
)

// deviceName splits a folded name into series, model number and variant: "rtx", "4070", "tisuper".
var deviceName = regexp.MustCompile(`^([a-z]*)([0-9]*)(.*)$`)

// suggestName returns the catalogue name that an unknown name misspells, or "". It never returns the name of another
// GPU, because a plan for that GPU would look right and be wrong.
func suggestName(name string) string {
	var candidates []string
	for _, e := range Entries() {
		for _, known := range append([]string{e.Name}, e.Aliases...) {
			if e.Kind == placement.KindCPU || isTypoOf(fold(name), fold(known)) {
				candidates = append(candidates, known)
			}
		}
	}
	return edits.Nearest(name, candidates)
}

// isTypoOf reports whether a folded name can only mean the known GPU. It may swap letters of the series, have one wrong
// letter in the variant, or lack the last digit of an RTX number.
func isTypoOf(name, known string) bool {
	sorted := func(s string) string { return string(slices.Sorted(slices.Values([]byte(s)))) }
	a, b := deviceName.FindStringSubmatch(name), deviceName.FindStringSubmatch(known)
	if a == nil || sorted(a[1]) != sorted(b[1]) {
		return false
	}
	sameNumber := a[2] == b[2] || b[1] == "rtx" && a[2]+"0" == b[2]
	return sameNumber && (a[3] == b[3] || isVariantTypo(a[3], b[3]))
}

// isVariantTypo reports whether two variants differ by one edit that changes no digit. Short variants never do, because
// xt and xtx are different GPUs.
func isVariantTypo(a, b string) bool {
	const minLength = 3
	digits := func(s string) string {
		return string(slices.DeleteFunc([]byte(s), func(c byte) bool { return c < '0' || c > '9' }))
	}
	return min(len(a), len(b)) >= minLength && edits.Distance(a, b) == 1 && digits(a) == digits(b)
}
