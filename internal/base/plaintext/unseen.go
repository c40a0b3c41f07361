// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plaintext

import (
	"regexp"
	"strconv"
	"strings"
)

// parserLine matches the ways in which parsers give a line number: "line 3" and "L3.C1".
var parserLine = regexp.MustCompile(`\b(?:line |L)([0-9]{1,9})\b`)

// Explain returns the first problem that Unseen finds at a line that a parser's error names, or
// nil if there is none. An error without a line number counts as one in line 1.
func Explain(text string, parserErr error) *Error {
	var lines []int
	for _, m := range parserLine.FindAllStringSubmatch(parserErr.Error(), -1) {
		line, _ := strconv.Atoi(m[1]) //nolint:errcheck // at most nine digits
		lines = append(lines, line)
	}
	if len(lines) == 0 {
		lines = []int{1}
	}
	for _, line := range lines {
		if problem := Unseen(text, line); problem != "" {
			return &Error{Line: line, Problem: problem}
		}
	}
	return nil
}

// Unseen says what of a YAML file's line, from 1, looks right and is not, or ""; for
// errors of a parser that does not name it. The line before counts too: parsers
// notice late.
func Unseen(text string, line int) string {
	lines := strings.Split(text, "\n")
	for i := min(line, len(lines)) - 1; i >= max(0, line-2); i-- {
		l := lines[i]
		switch indent := l[:len(l)-len(strings.TrimLeft(l, " \t"))]; {
		case strings.HasPrefix(l, "```"):
			return "the line with ``` is Markdown's; delete it"
		case strings.HasPrefix(l[len(indent):], "//"):
			return "a comment begins with #, not with //"
		case strings.Contains(indent, "\t"):
			return "the line begins with a tab; indent with spaces"
		case strings.ContainsAny(l, "\u00a0\u202f\u2007"):
			return "the line has a no-break space; type a plain one"
		case strings.ContainsAny(l, "“”„‘’"):
			return `the line has curly quotes; type plain ones (")`
		case strings.Contains(l, `"`) && strings.Contains(l, `:\`):
			return `in double quotes a \ begins an escape; put the path in single quotes (')`
		}
	}
	return ""
}
