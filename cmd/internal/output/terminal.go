// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package output

import (
	"io"
	"os"
	"strings"
	"sync"
	"unicode"
	"unicode/utf8"

	"golang.org/x/term"
)

// CleanLines makes text safe for a terminal. It keeps line feeds and tabs, and drops carriage returns. Other
// control characters, and those that change the direction of writing, become question marks.
func CleanLines(s string) string {
	return strings.Map(func(r rune) rune {
		if r == '\r' {
			return -1
		}
		if r == '\n' || r == '\t' {
			return r
		}
		return replaceControl(r)
	}, s)
}

// Clean makes text safe for one line or cell of a terminal.
func Clean(s string) string {
	return strings.Map(func(r rune) rune {
		if r == '\n' || r == '\t' {
			return ' '
		}
		return replaceControl(r)
	}, s)
}

func replaceControl(r rune) rune {
	if unicode.IsControl(r) || unicode.Is(unicode.Bidi_Control, r) {
		return '?'
	}
	return r
}

// filter is the writer of Filter.
type filter struct {
	w       io.Writer
	mu      sync.Mutex
	pending string // the start of a character that the next write completes
}

// Filter returns a writer that applies CleanLines to all text, so that no command can pass on an escape
// sequence from a file or another machine. It is safe for concurrent use.
func Filter(w io.Writer) io.Writer { return &filter{w: w} }

func (f *filter) Write(p []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	text := f.pending + string(p)
	f.pending = ""
	for i := max(0, len(text)-utf8.UTFMax+1); i < len(text); i++ {
		if !utf8.FullRuneInString(text[i:]) {
			text, f.pending = text[:i], text[i:]
		}
	}
	if _, err := io.WriteString(f.w, CleanLines(text)); err != nil {
		return 0, err
	}
	return len(p), nil
}

// Unfiltered returns the writer behind a Filter, or w itself. It is for code that draws with its own escape
// sequences, which must clean the text between them.
func Unfiltered(w io.Writer) io.Writer {
	if f, ok := w.(*filter); ok {
		return f.w
	}
	return w
}

// IsTerminal reports whether a reader or writer is a terminal.
func IsTerminal(stream any) bool {
	if w, ok := stream.(io.Writer); ok {
		stream = Unfiltered(w)
	}
	f, ok := stream.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}
