// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package plaintext reads and formats text for people. It decodes hand-written files such as tables, cluster
// files, settings and tokens, which editors and shells may save with a byte-order mark, in UTF-16, or with any
// line ending. It also formats names, counts and lists for messages.
//
// Any package may import it. It imports nothing of distorch and does no I/O.
package plaintext

import (
	"bytes"
	"fmt"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/encoding/unicode/utf32"
)

// Error is what keeps a file from being read as text, and where.
type Error struct {
	Line, Column int // from 1; columns count bytes
	Problem      string
}

func (e *Error) Error() string { return fmt.Sprintf("line %d: %s", e.Line, e.Problem) }

// marked are the encodings that a byte-order mark names. UTF-32 comes first: its
// little-endian mark begins with that of UTF-16.
var marked = [...]struct {
	mark string
	enc  encoding.Encoding
}{
	{"\xff\xfe\x00\x00", utf32.UTF32(utf32.LittleEndian, utf32.ExpectBOM)},
	{"\x00\x00\xfe\xff", utf32.UTF32(utf32.BigEndian, utf32.ExpectBOM)},
	{"\xff\xfe", unicode.UTF16(unicode.LittleEndian, unicode.ExpectBOM)},
	{"\xfe\xff", unicode.UTF16(unicode.BigEndian, unicode.ExpectBOM)},
}

// Decode is raw as UTF-8 with "\n" at line ends and without a byte-order mark. It
// reads UTF-8, and UTF-16 and UTF-32 with a mark; UTF-16 without one where the
// zero bytes of plain letters show it. What DOS and copying leave at the end of a
// file, Ctrl-Z and zero bytes, is dropped.
//
// A legacy code page does not say which it is, so it is refused: the *[Error] shows
// the first such byte. The text comes with it, for callers to whom what is wrong
// there does not matter, such as a comment.
func Decode(raw []byte) (string, error) {
	text, err := decode(raw)
	text = strings.TrimRight(strings.TrimPrefix(text, "\ufeff"), "\x00\x1a")
	text = strings.ReplaceAll(strings.ReplaceAll(text, "\r\n", "\n"), "\r", "\n")
	if err != nil {
		return text, err
	}
	return text, check(text)
}

// DecodeCode is Decode of a file whose comments begin with #, as in YAML and TOML. A
// legacy code page does no harm in them: what is not UTF-8 there is replaced.
func DecodeCode(raw []byte) (string, error) {
	text, err := Decode(raw)
	if err == nil || text == "" || strings.IndexByte(text, 0) >= 0 {
		return text, err
	}
	for i, line := range strings.Split(text, "\n") {
		line = line[:commentAt(line)]
		if at := invalid(line); at >= 0 {
			return "", &Error{i + 1, at + 1, legacy(line[at])}
		}
	}
	return strings.ToValidUTF8(text, string(utf8.RuneError)), nil
}

// commentAt is where a line's comment begins; one behind a quote does not count.
func commentAt(line string) int {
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

func decode(raw []byte) (string, error) {
	for _, m := range marked {
		if bytes.HasPrefix(raw, []byte(m.mark)) {
			return transform(raw, m.enc)
		}
	}
	if order, ok := unmarked(raw); ok {
		return transform(raw, unicode.UTF16(order, unicode.IgnoreBOM))
	}
	return string(raw), nil
}

func transform(raw []byte, enc encoding.Encoding) (string, error) {
	text, err := enc.NewDecoder().Bytes(raw)
	if err != nil {
		return "", &Error{1, 1, fmt.Sprintf("the file cannot be read as %v: %v; save it as UTF-8", enc, err)}
	}
	return string(text), nil
}

// unmarked is the byte order of UTF-16 without a mark: every other byte of plain
// letters is 0, and no byte between them.
func unmarked(raw []byte) (order unicode.Endianness, ok bool) {
	head := raw[:min(len(raw), 4096)&^1]
	var zeros [2]int
	for i, b := range head {
		if b == 0 {
			zeros[i&1]++
		}
	}
	switch {
	case len(head) == 0:
		return order, false
	case zeros[0] == 0 && zeros[1] > len(head)/4:
		return unicode.LittleEndian, true
	case zeros[1] == 0 && zeros[0] > len(head)/4:
		return unicode.BigEndian, true
	}
	return order, false
}

// check finds the first byte that is no text in UTF-8.
func check(text string) error {
	at, problem := strings.IndexByte(text, 0), "a zero byte: this is not a text file"
	if bad := invalid(text); bad >= 0 && (at < 0 || bad < at) {
		at, problem = bad, legacy(text[bad])
	}
	if at < 0 {
		return nil
	}
	return &Error{1 + strings.Count(text[:at], "\n"), at - strings.LastIndexByte(text[:at], '\n'), problem}
}

// invalid is where UTF-8 ends; -1 if nowhere.
func invalid(text string) int {
	if utf8.ValidString(text) {
		return -1
	}
	for i, c := range text {
		if c != utf8.RuneError {
			continue
		}
		if _, size := utf8.DecodeRuneInString(text[i:]); size == 1 {
			return i
		}
	}
	return -1
}

func legacy(b byte) string {
	what := fmt.Sprintf("byte 0x%02X", b)
	if c := charmap.Windows1252.DecodeByte(b); c >= 0xa0 && c != utf8.RuneError {
		what += fmt.Sprintf(", %q in Windows-1252", c)
	}
	return fmt.Sprintf("the file is in a legacy code page, not in UTF-8 (%s); save it as UTF-8", what)
}
