// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"slices"
	"strconv"
	"strings"
)

// Resolve expands the name template of a weight or tap for the block with index i in its run. It replaces
// "{i}" by i and "{i+N}" by i+N.
func Resolve(template string, i int) string {
	before, more, after, ok := parseTemplate(template)
	if !ok {
		return template
	}
	return before + strconv.Itoa(i+more) + Resolve(after, i)
}

// parseTemplate splits a template around its first "{i}" or "{i+N}". more is N, or 0 for "{i}". ok is
// false if the template contains neither form.
func parseTemplate(template string) (before string, more int, after string, ok bool) {
	before, after, ok = strings.Cut(template, "{i")
	if !ok {
		return "", 0, "", false
	}
	n, after, ok := strings.Cut(after, "}")
	if !ok || n == "" {
		return before, 0, after, ok
	}
	more, err := strconv.Atoi(strings.TrimPrefix(n, "+"))
	ok = err == nil && more > 0 && more <= maxBlocks && n == "+"+strconv.Itoa(more) // accept only the canonical spelling
	return before, more, after, ok
}

// blockRange is the range of numbers that the blocks of one run substitute into a template.
type blockRange struct{ first, count int64 }

func (n blockRange) overlaps(o blockRange) bool {
	return n.first < o.first+o.count && o.first < n.first+n.count
}

// weightClaims records the weights that earlier parts of a model use. It maps a template, with "{i+N}"
// reduced to "{i}", to the ranges of numbers in use.
type weightClaims map[string][]blockRange

// claim records a weight of count blocks. It returns false if one of the resolved names is already in use.
func (c weightClaims) claim(template string, count int64) bool {
	key, n := template, blockRange{count: 1}
	if before, more, after, ok := parseTemplate(template); ok {
		key, n = before+"{i}"+after, blockRange{int64(more), count}
	}
	if slices.ContainsFunc(c[key], n.overlaps) {
		return false
	}
	c[key] = append(c[key], n)
	return true
}
