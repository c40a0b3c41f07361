// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import "slices"

// kindsOf returns the kinds of a file's sorted names, or nil if none has a kind.
func kindsOf(names []Name) (kinds []string) {
	for _, n := range names {
		if n.Kind != "" {
			kinds = append(kinds, n.Kind)
		}
	}
	return slices.Compact(kinds)
}

// Kinds returns the value of HolderRecord.folders for the files of one model. It is nil, which means
// every kind, if one of them is in a folder without a kind. Cached copies do not count.
func Kinds(files []Entry, isCached func(path string) bool) (kinds []string) {
	for _, e := range files {
		if len(e.Kinds) == 0 && !isCached(e.Path) {
			return nil
		}
		kinds = append(kinds, e.Kinds...)
	}
	slices.Sort(kinds)
	return slices.Compact(kinds)
}
