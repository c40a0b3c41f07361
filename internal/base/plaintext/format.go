// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plaintext

import (
	"fmt"
	"strconv"
	"strings"
)

// Quote makes a name from an untrusted file safe to print: quoted, and truncated to 120 bytes.
func Quote(name string) string { return strconv.Quote(Truncate(name, 120, "…")) }

// Truncate returns s, or its first limit bytes followed by mark if s is longer. A shortened text loses its
// incomplete and invalid characters, which Protocol Buffers would refuse.
func Truncate(s string, limit int, mark string) string {
	if len(s) > limit {
		return strings.ToValidUTF8(s[:limit], "") + mark
	}
	return s
}

// Count returns a number with a noun that takes an s in the plural: "1 block", "2 blocks".
func Count(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

// First formats up to limit items. If there are more, it appends their number: "3 more".
func First[T any](items []T, limit int, format func(T) string) []string {
	out := make([]string, 0, min(len(items), limit+1))
	for i, item := range items {
		if i == limit {
			return append(out, fmt.Sprintf("%d more", len(items)-limit))
		}
		out = append(out, format(item))
	}
	return out
}

// List joins up to limit names and counts the rest: "a, b, 3 more".
func List(names []string, limit int) string {
	return strings.Join(First(names, limit, strings.Clone), ", ")
}

// ListAnd is like List, but reads as part of a sentence: "a, b and 3 more".
func ListAnd(names []string, limit int) string { return ListAndFunc(names, limit, strings.Clone) }

// ListAndFunc is like ListAnd for items that need formatting.
func ListAndFunc[T any](items []T, limit int, format func(T) string) string {
	parts := First(items, limit, format)
	if len(parts) > limit {
		return strings.Join(parts[:limit], ", ") + " and " + parts[limit]
	}
	return strings.Join(parts, ", ")
}
