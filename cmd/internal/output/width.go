// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package output

import (
	"io"
	"os"
	"slices"
	"strings"
	"unicode/utf8"

	"golang.org/x/term"
)

const (
	// gap is the number of spaces between the columns of a table.
	gap = 2
	// minCellWidth is the width below which a column is not shrunk.
	minCellWidth = 10
)

// Sized is a writer whose text comes to a terminal of so many columns.
type Sized struct {
	io.Writer
	Columns int
}

// Columns returns the terminal's width, or 0 if w is not a terminal.
func Columns(w io.Writer) int {
	switch w := Unfiltered(w).(type) {
	case Sized:
		return w.Columns
	case *os.File:
		if columns, _, err := term.GetSize(int(w.Fd())); err == nil {
			return columns
		}
	}
	return 0
}

// Narrow drops the spare columns, in order, until the table fits the terminal. It drops
// nothing if w is not a terminal.
func Narrow(w io.Writer, header []string, rows [][]string, spare ...string) ([]string, [][]string) {
	rows = append([][]string{header}, rows...)
	for _, name := range spare {
		at := slices.Index(rows[0], name)
		if limit := Columns(w); limit == 0 || at < 0 || total(widths(rows)) <= limit {
			continue
		}
		for i, row := range rows {
			rows[i] = slices.Concat(row[:at], row[at+1:])
		}
	}
	return rows[0], rows[1:]
}

// WriteMessages is WriteTable of rows whose last cell is a message. Where that makes the
// table too wide for a terminal it stands below, behind the row's first cell.
func WriteMessages(w io.Writer, header []string, rows [][]string) error {
	limit, last := Columns(w), len(header)-1
	if limit == 0 || total(widths(append([][]string{header}, rows...))) <= limit {
		return WriteTable(w, header, rows)
	}
	short, below := make([][]string, len(rows)), ""
	for i, row := range rows {
		short[i] = row[:last]
		if row[last] != "" {
			below += strings.Join(Wrap(Clean(row[0]+": "+row[last]), limit), "\n") + "\n"
		}
	}
	if err := WriteTable(w, header[:last], short); err != nil {
		return err
	}
	_, err := io.WriteString(w, below)
	return err
}

// widths are those of a table's columns.
func widths(rows [][]string) []int {
	var out []int
	for _, row := range rows {
		for i, cell := range row {
			if i == len(out) {
				out = append(out, 0)
			}
			out[i] = max(out[i], utf8.RuneCountInString(cell))
		}
	}
	return out
}

func total(widths []int) int {
	n := gap * max(0, len(widths)-1)
	for _, w := range widths {
		n += w
	}
	return n
}

// fold renders a table within limit columns by wrapping the cells of its widest columns.
// Words stay whole: a table of long ones is still too wide.
func fold(rows [][]string, limit int) string {
	wide := widths(rows)
	for total(wide) > limit {
		i := slices.Index(wide, slices.Max(wide))
		if wide[i] <= minCellWidth {
			break
		}
		wide[i]--
	}
	var out [][]string
	for _, row := range rows {
		var cells [][]string
		lines := 1
		for i, cell := range row {
			cells = append(cells, Wrap(cell, wide[i]))
			lines = max(lines, len(cells[i]))
		}
		for n := range lines {
			line := make([]string, len(row))
			for i, c := range cells {
				if n < len(c) {
					line[i] = c[n]
				}
			}
			out = append(out, line)
		}
	}
	var b strings.Builder
	wide = widths(out)
	for _, line := range out {
		cells := make([]string, len(line))
		for i, cell := range line {
			cells[i] = cell + strings.Repeat(" ", wide[i]+gap-utf8.RuneCountInString(cell))
		}
		b.WriteString(strings.TrimRight(strings.Join(cells, ""), " ") + "\n")
	}
	return b.String()
}

// Wrap breaks a text between words, and long words after a comma, into lines of at most
// limit characters. With limit 0 it returns one line. A longer word gets its own line.
func Wrap(text string, limit int) []string {
	if limit <= 0 || utf8.RuneCountInString(text) <= limit {
		return []string{text}
	}
	var out []string
	fits := func(part string) bool {
		return len(out) > 0 && utf8.RuneCountInString(out[len(out)-1])+utf8.RuneCountInString(part) <= limit
	}
	for word := range strings.FieldsSeq(text) {
		parts := []string{word}
		if utf8.RuneCountInString(word) > limit {
			parts = strings.SplitAfter(word, ",")
		}
		if fits(" " + parts[0]) {
			out[len(out)-1] += " " + parts[0]
		} else {
			out = append(out, parts[0])
		}
		for _, part := range parts[1:] {
			if fits(part) {
				out[len(out)-1] += part
			} else {
				out = append(out, part)
			}
		}
	}
	return out
}
