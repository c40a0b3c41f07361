// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kernels

import (
	"maps"
	"slices"
)

// Intersect returns the kernels that are in all sets, and whether some set has more. The result is never nil.
func Intersect(sets []Set) (common Set, isSmaller bool) {
	common = Set{}
	if len(sets) > 0 {
		maps.Copy(common, sets[0])
	}
	maps.DeleteFunc(common, func(role Role, name string) bool {
		return slices.ContainsFunc(sets, func(s Set) bool { return s[role] != name })
	})
	return common, slices.ContainsFunc(sets, func(s Set) bool { return len(s) > len(common) })
}
