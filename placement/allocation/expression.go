// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package allocation

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// Span is the byte range [Start, End) of a string.
type Span struct{ Start, End int }

// Expr is a parsed allocation string.
type Expr struct {
	Text    string
	Mode    Mode
	Entries []Entry     // in written order; empty in the virtual VRAM form
	Virtual *Virtual    // nil if the string has none; ignored if there are entries
	Compute *DeviceRef  // nil selects the mode's default
	compat  *compatExpr // set in Distorch2 mode
	notes   []string    // warnings about parts with a surprising meaning
	shares  bool        // the string has a %, so numbers without a unit are percentages
}

// Entry is DEVICE,VALUE.
type Entry struct {
	Span   Span
	Device DeviceRef
	Value  Value
}

// DeviceRef is a device's name and its position in the string.
type DeviceRef struct {
	Span Span
	ID   DeviceID
}

// Kind is the meaning of a value.
type Kind int

// The kinds of values.
const (
	Amount Kind = iota // a number of bytes
	Share              // percent of the model
	Plain              // fraction of the device's memory
	Rest               // "*"
)

// Value is the part of an entry after the comma.
type Value struct {
	Span   Span
	Kind   Kind
	Number float64 // as written, without its unit
	Bytes  Bytes   // of an Amount
	note   string
}

// Virtual is virtual VRAM: the number of the model's bytes that are offloaded from the compute
// device to donor devices.
type Virtual struct {
	Span   Span // of the amount
	Bytes  Bytes
	Donors []DeviceRef // empty means the CPU of the compute device's node
	named  bool        // written as virtual_vram=
}

// SyntaxError describes an invalid part of a string. Nearest is a similar string that is valid in
// the same mode.
type SyntaxError struct {
	Text        string
	At          Span   // the invalid part
	Column      int    // the start of At, in characters, counted from 1
	Found       string // describes the invalid part
	Expected    string
	Nearest     string
	Unsupported bool // the kind of device is known, but distorch does not support it
}

func (e *SyntaxError) Error() string {
	return fmt.Sprintf("allocation string, column %d: %s; want %s; nearest valid string: %s", e.Column, e.Found, e.Expected, shown(e.Nearest))
}

// Excerpt returns two lines: the text around the error, and a caret under the error's first character.
func (e *SyntaxError) Excerpt() string {
	const before, after = 60, 40
	line := []rune(e.Text)
	at := min(e.Column-1, len(line))
	from, to := max(0, at-before), min(len(line), at+after)
	shown := strings.Map(func(r rune) rune {
		if r < ' ' || r >= 0x7f && r < 0xa0 {
			return ' '
		}
		return r
	}, string(line[from:to]))
	return shown + "\n" + strings.Repeat(" ", at-from) + "^"
}

// problem is an error in a piece of text, with a replacement that fixes it.
type problem struct {
	at              Span // relative to the text that was parsed
	found, expected string
	corrected       string // the replacement for the piece
	unsupported     bool
}

// shifted moves the problem's span by an offset, to make it relative to the enclosing text.
func (p *problem) shifted(by int) *problem {
	p.at.Start += by
	p.at.End += by
	return p
}

const maxFixes = 64

// anyString is valid in both modes.
const anyString = "cpu,1b"

// fault converts a problem to a SyntaxError. To find Nearest, it corrects and parses the string
// repeatedly until it is valid, at most maxFixes times.
func fault(text string, mode Mode, p *problem) *SyntaxError {
	e := &SyntaxError{
		Text: text, At: p.at, Column: utf8.RuneCountInString(text[:p.at.Start]) + 1, Found: p.found, Expected: p.expected, Unsupported: p.unsupported,
	}
	for range maxFixes {
		text = text[:p.at.Start] + p.corrected + text[p.at.End:]
		if _, p = read(text, mode); p == nil {
			e.Nearest = text
			return e
		}
	}
	e.Nearest = anyString
	return e
}

// quoted quotes a piece of a string for a message, and truncates a long one.
func quoted(s string) string {
	if s == "" {
		return "nothing"
	}
	return fmt.Sprintf("%q", clip(s))
}

// shown truncates a string for a message. It adds quotes only if the string has unprintable characters.
func shown(s string) string {
	if strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return fmt.Sprintf("%q", clip(s))
	}
	return clip(s)
}

func clip(s string) string { return plaintext.Truncate(s, 200, "…") }
