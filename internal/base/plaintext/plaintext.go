// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package plaintext reads and formats text for people. It decodes hand-written files such as tables, cluster
// files, settings and tokens, which editors and shells may save with a byte-order mark, in UTF-16, or with any
// line ending. It also formats names, counts and lists for messages.
//
// Any package may import it. It imports nothing of distorch and does no I/O.
package plaintext

import (
	"fmt"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// Error reports the first byte of a file that is not text.
type Error struct {
	Line, Column int // from 1; columns count bytes
	Problem      string
}

func (e *Error) Error() string { return fmt.Sprintf("line %d: %s", e.Line, e.Problem) }

const zeroByteProblem = "a zero byte: this is not a text file, " +
	"or it is in UTF-32 or in UTF-16 without a byte-order mark; save it as UTF-8"

// Decode returns raw as UTF-8, with "\n" as its line ending. It reads UTF-8, and UTF-16 with a byte-order mark.
// It drops the mark, and trailing Ctrl-Z and zero bytes.
//
// Any other encoding gives an *[Error], because its bytes do not identify it. The text is returned with that
// error, for callers that ignore comments.
func Decode(raw []byte) (string, error) {
	decoded, _, err := transform.Bytes(unicode.BOMOverride(transform.Nop), raw)
	if err != nil {
		return "", &Error{1, 1, fmt.Sprintf("the file is not valid UTF-16: %v; save it as UTF-8", err)}
	}
	text := strings.TrimRight(string(decoded), "\x00\x1a")
	text = strings.ReplaceAll(strings.ReplaceAll(text, "\r\n", "\n"), "\r", "\n")
	if at := strings.IndexByte(text, 0); at >= 0 {
		return text, newError(text, at, zeroByteProblem)
	}
	if at := findInvalidByte(text); at >= 0 {
		return text, newError(text, at, describeInvalidByte(text[at])+` ("CSV UTF-8" in Excel)`)
	}
	return text, nil
}

// DecodeCode is like Decode, for a format whose comments begin with #, such as YAML and TOML. It replaces invalid
// UTF-8 in comments instead of refusing it.
func DecodeCode(raw []byte) (string, error) {
	text, err := Decode(raw)
	if err == nil || text == "" || strings.IndexByte(text, 0) >= 0 {
		return text, err
	}
	for i, line := range strings.Split(text, "\n") {
		if at := findInvalidByte(line[:findComment(line)]); at >= 0 {
			return "", &Error{i + 1, at + 1, describeInvalidByte(line[at])}
		}
	}
	return strings.ToValidUTF8(text, string(utf8.RuneError)), nil
}

// findComment returns the index of a line's comment, or len(line). A # after a quote may be data, and does not count.
func findComment(line string) int {
	for i, c := range []byte(line) {
		switch {
		case c == '"' || c == '\'':
			return len(line)
		case c == '#' && (i == 0 || line[i-1] == ' ' || line[i-1] == '\t'):
			return i
		}
	}
	return len(line)
}

// findInvalidByte returns the index of the first byte that is not valid UTF-8, or -1.
func findInvalidByte(text string) int {
	for i, c := range text {
		if c == utf8.RuneError && !strings.HasPrefix(text[i:], string(utf8.RuneError)) {
			return i
		}
	}
	return -1
}

func describeInvalidByte(b byte) string {
	return fmt.Sprintf("the file is in a legacy code page, not in UTF-8 (byte 0x%02X); save it as UTF-8", b)
}

// newError returns an error for the byte text[at].
func newError(text string, at int, problem string) *Error {
	return &Error{1 + strings.Count(text[:at], "\n"), at - strings.LastIndexByte(text[:at], '\n'), problem}
}
