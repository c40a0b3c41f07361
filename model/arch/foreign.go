// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"fmt"
	"slices"
	"strings"
	"sync"
)

// Foreign is a kind of file that this build can name but not run. A marker that begins with a dot matches the end
// of a tensor name. One that ends in a dot or an underscore matches the beginning. Any other marker matches a
// whole name.
type Foreign struct {
	Name        string
	Markers     []string // all must be present
	OmitNearest bool     // Name already gives the fix, so the error omits the nearest architecture
}

func (f Foreign) matches(names []string) bool {
	for _, m := range f.Markers {
		has := func(n string) bool {
			switch {
			case strings.HasPrefix(m, "."):
				return strings.HasSuffix(n, m)
			case strings.HasSuffix(m, ".") || strings.HasSuffix(m, "_"):
				return strings.HasPrefix(n, m)
			}
			return n == m
		}
		if !slices.ContainsFunc(names, has) {
			return false
		}
	}
	return true
}

// foreign returns the known kind of file that has these tensor names, or false.
func (k Known) foreign(names []string) (Foreign, bool) {
	i := slices.IndexFunc(k.Foreign, func(f Foreign) bool { return f.matches(names) })
	if i < 0 {
		return Foreign{}, false
	}
	return k.Foreign[i], true
}

// refuse returns the error for an unsupported file. It names the kind of file if that is known, and the nearest
// supported architecture with the differences.
func (k Known) refuse(own map[string]Tensor) error {
	names := SortedKeys(own)
	f, known := k.foreign(names)
	if err := refuseQuantised(own); !known && err != nil && k.blocks(names) {
		return err
	}
	if f, marker := k.incomplete(own); !known && f != nil {
		return Malformed("tensor-missing", "%s without %s", f.Title(), Quote(marker))
	}
	switch {
	case !known:
		return Unsupported("family", "unknown architecture (%d tensors: %s); %s", len(names), list(names), nearest(names, k.Families))
	case f.OmitNearest:
		return Unsupported("family", "this is %s", f.Name)
	}
	return Unsupported("family", "this is %s; %s", f.Name, nearest(names, k.Families))
}

// incomplete finds a family of which the file has every kind of tensor but lacks a marker, which means that a
// block is missing. It returns the family and the marker, or nil.
func (k Known) incomplete(own map[string]Tensor) (Family, string) {
	have := kinds(SortedKeys(own))
	for _, f := range k.Families {
		for _, marker := range f.Markers() {
			_, there := own[marker]
			if _, kind := slices.BinarySearch(have, kinds([]string{marker})[0]); kind && !there && len(lacking(f, have)) == 0 {
				return f, marker
			}
		}
	}
	return nil, ""
}

// blocks reports whether the names include blocks of any family. SVDQuant's older folders have files with only
// blocks.
func (k Known) blocks(names []string) bool {
	for _, f := range k.Families {
		for _, marker := range f.Markers() {
			kind, _, _ := strings.Cut(marker, ".")
			if slices.ContainsFunc(names, func(n string) bool { return strings.HasPrefix(n, kind+".") }) {
				return true
			}
		}
	}
	return false
}

// nearest describes the family that shares the most kinds of tensors with these names, and the differences.
func nearest(names []string, families []Family) string {
	have := kinds(names)
	var best Family
	var want, missing []string
	for _, f := range families {
		all := kindsOf(f)
		if lacks := difference(all, have); best == nil || len(all)-len(lacks) > len(want)-len(missing) {
			best, want, missing = f, all, lacks
		}
	}
	shared := len(want) - len(missing)
	if shared == 0 {
		return fmt.Sprintf("of the supported architectures %s is the nearest, and they share no tensor name", best.Title())
	}
	var b strings.Builder
	fmt.Fprintf(&b, "the nearest supported architecture is %s, with %d of its %d kinds of tensors present", best.Title(), shared, len(want))
	if len(missing) > 0 {
		fmt.Fprintf(&b, "; missing: %s", list(missing))
	}
	if extra := difference(have, want); len(extra) > 0 {
		fmt.Fprintf(&b, "; instead there are: %s", list(extra))
	}
	return b.String()
}

// kindsByFamily memoises kindsOf by a family's name. Each unknown file of a folder is compared with all families.
var kindsByFamily sync.Map

// kindsOf returns the kinds of tensors that every file of a family has. Callers must not change the result.
func kindsOf(f Family) []string {
	all, ok := kindsByFamily.Load(f.Name())
	if !ok {
		all, _ = kindsByFamily.LoadOrStore(f.Name(), kinds(SortedKeys(f.Smallest().Build(Options{}).Weights())))
	}
	return all.([]string)
}

// lacking returns the family's required kinds of tensors that are missing from have, under both its own and
// diffusers' names.
func lacking(f Family, have []string) []string {
	there := func(name string) bool {
		_, ok := slices.BinarySearch(have, kinds([]string{name})[0])
		return ok
	}
	renamed := map[string]bool{}
	for name, s := range f.Smallest().Names().Diffusers {
		if !slices.ContainsFunc(s.Slices, func(part Slice) bool { return !there(part.Tensor) }) {
			renamed[kinds([]string{name})[0]] = true
		}
	}
	return slices.DeleteFunc(difference(kindsOf(f), have), func(kind string) bool { return renamed[kind] })
}

// kinds replaces the number of a block by {i} and drops duplicates.
func kinds(names []string) []string {
	out := make([]string, 0, len(names))
	for _, n := range names {
		parts := strings.Split(n, ".")
		block := func(p string) bool { return p != "" && strings.Trim(p, "0123456789") == "" }
		for i := 1; i < len(parts) && (i == 1 || i < len(parts)-2); i++ { // at later positions, only if at least two parts follow
			if block(parts[i]) {
				parts[i] = "{i}"
				break
			}
		}
		out = append(out, strings.Join(parts, "."))
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// difference returns the elements of a that are not in b. Both must be sorted.
func difference(a, b []string) []string {
	var out []string
	for _, n := range a {
		if _, found := slices.BinarySearch(b, n); !found {
			out = append(out, n)
		}
	}
	return out
}
