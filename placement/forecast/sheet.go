// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package forecast

import (
	"encoding/csv"
	"errors"
	"io"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// cell is a value of a file with its position.
type cell struct {
	text         string // without surrounding spaces
	line, column int    // from 1; columns count bytes
}

func (c cell) wrong(format string, args ...any) error {
	return wrong(c.line, c.column, format, args...)
}

// sheet holds the cells of a file: the header and the non-empty rows.
type sheet struct {
	heads []cell
	rows  [][]cell
	words []cell // the lines outside the table, such as comments and titles
	last  int    // number of the last line
}

// separators are the characters that may separate cells. Among those that fit a header equally well, the first
// wins.
const separators = ",;\t|"

// readSheet finds the header, which is the first row with an offload column, and reads the rows below it. Lines
// above the header are titles.
func readSheet(text string) (*sheet, error) {
	lines := align(strings.Split(text, "\n"))
	s := &sheet{last: max(1, len(lines)-1)}
	if strings.HasPrefix(strings.ToLower(lines[0]), "sep=") {
		lines[0] = "" // Excel's hint is redundant with the header
	}
	var comma rune
	first := cell{line: 1, column: 1}
	for i, line := range lines {
		if comma == 0 && !comment(line) {
			if comma = separator(line); comma != 0 {
				continue
			}
			if first.text == "" {
				first = cell{strings.TrimSpace(line), i + 1, 1}
			}
		}
		if comma == 0 || comment(line) {
			s.words = append(s.words, cell{line, i + 1, 1})
			lines[i] = ""
		} else if !strings.ContainsFunc(line, func(c rune) bool { return unicode.IsLetter(c) || unicode.IsDigit(c) }) || strings.HasPrefix(line, "```") {
			lines[i] = "" // only separators, a Markdown rule or a code fence
		}
	}
	switch {
	case comma == 0 && first.text == "":
		return s, wrong(s.last, 1, "the file is empty; want a header %q with a name for each link, then rows", offloadColumn)
	case comma == 0:
		return s, first.wrong("the first column is %.100q; want %q, and a column for each link", first.text, offloadColumn)
	}
	r := csv.NewReader(strings.NewReader(strings.Join(lines, "\n")))
	r.Comma, r.FieldsPerRecord, r.TrimLeadingSpace = comma, -1, comma != '\t'
	return s, s.read(r)
}

// align inserts tabs between cells that are separated only by spaces, as in a terminal's tables, and replaces
// box-drawing lines by bars. Every character keeps its column.
func align(lines []string) []string {
	for i, l := range lines {
		if strings.Contains(l, "│") {
			lines[i] = strings.ReplaceAll(l, "│", "|")
		}
	}
	if slices.ContainsFunc(lines, func(l string) bool { return !comment(l) && separator(l) != 0 }) {
		return lines
	}
	for _, gap := range []*regexp.Regexp{wideGap, anyGap} {
		out := make([]string, len(lines))
		for i, l := range lines {
			l = strings.TrimRight(l, " ")
			begin := len(l) - len(strings.TrimLeft(l, " "))
			out[i] = l[:begin] + gap.ReplaceAllStringFunc(l[begin:], func(s string) string { return s[1:] + "\t" })
		}
		if slices.ContainsFunc(out, func(l string) bool { return !comment(l) && separator(l) != 0 }) {
			return out
		}
	}
	return lines
}

var wideGap, anyGap = regexp.MustCompile(` {2,}`), regexp.MustCompile(` +`)

// read takes the header and the rows.
func (s *sheet) read(r *csv.Reader) error {
	for {
		record, err := r.Read()
		if syntax, ok := errors.AsType[*csv.ParseError](err); ok {
			return wrong(syntax.Line, syntax.Column, "%v", syntax.Err)
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		cells := make([]cell, len(record))
		for i, text := range record {
			line, column := r.FieldPos(i)
			cells[i] = cell{strings.TrimSpace(text), line, column}
		}
		if s.heads == nil {
			s.heads = cells
			continue
		}
		if note(cells) {
			s.words = append(s.words, cells[0])
			continue
		}
		if s.rows = append(s.rows, cells); len(s.rows) > maxRows+1 { // one may be a row of units
			return cells[0].wrong("more than %d rows", maxRows)
		}
	}
}

// note reports whether a row has only text in its first cell, such as a source below the table.
func note(cells []cell) bool {
	first, _ := utf8.DecodeRuneInString(cells[0].text)
	return unicode.IsLetter(first) && !slices.ContainsFunc(cells[1:], func(c cell) bool { return c.text != "" })
}

// sheetError matches the values that spreadsheets write for a failed formula.
var sheetError = regexp.MustCompile(`^"?#(DIV/0!|N/A|NAME\?|NULL!|NUM!|REF!|VALUE!)`)

// comment reports whether a line begins with #, possibly in quotes that a spreadsheet added.
func comment(line string) bool {
	return strings.HasPrefix(strings.TrimPrefix(strings.TrimSpace(line), `"`), "#") && !sheetError.MatchString(line)
}

// separator returns the character that separates a header's cells, or 0 if line is not a header.
func separator(line string) (comma rune) {
	maximum := 1 // a title may contain the word offload too
	for _, c := range separators {
		parts, found := strings.Split(line, string(c)), false
		for _, p := range parts {
			_, of := offloadUnit(strings.Trim(p, " \t\""))
			found = found || of
		}
		if found && len(parts) > maximum {
			comma, maximum = c, len(parts)
		}
	}
	return comma
}
