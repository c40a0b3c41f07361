// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package forecast

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// The limits of a table. Times and offloads are bounded so that no quotient of two overflows.
const (
	maxFileBytes = 1 << 20
	maxRows      = 1000
	maxColumns   = 100
	maxNameBytes = 100
	minSamples   = 3 // two to fit, one to predict
	minOffloadGB = 1e-9
	maxOffloadGB = 1e9
	minSeconds   = 1e-9
	maxSeconds   = 1e9
	maxForwards  = 100
)

const offloadColumn = "offload_gb"

// Sample is one measurement.
type Sample struct {
	OffloadGB float64 // offloaded weights in GB (10^9 bytes)
	Seconds   float64 // per iteration
}

// Column has the measurements for one kind of link.
type Column struct {
	Name    string
	Samples []Sample // sorted by offload, starting at 0
}

// Table is the content of one file: one model on one compute device.
type Table struct {
	Name     string
	Forwards int // forwards per iteration, at least 1; 2 if CFG is not batched
	Columns  []Column
}

// SyntaxError reports a fault of a file, with its position.
type SyntaxError struct {
	Line, Column int // from 1; columns count bytes
	Problem      string
}

func (e *SyntaxError) Error() string { return fmt.Sprintf("%d:%d: %s", e.Line, e.Column, e.Problem) }

func wrong(line, column int, format string, args ...any) error {
	return &SyntaxError{line, column, fmt.Sprintf(format, args...)}
}

// Read reads a table. Its header has the column offload_gb and one column per link. It has one row per offload,
// including 0, with seconds per iteration. Cells may be empty except at offload 0, and each link needs at least
// three values. bench/forecast-validation.md lists the other accepted forms.
//
// Lines that begin with # are comments. The first comment with "N forward passes per iteration" sets Forwards,
// which defaults to 1. N is a number, or a word from one to four.
//
// leftOut names the columns without times, such as remarks. Invalid content gives a *SyntaxError.
func Read(name string, r io.Reader) (t *Table, leftOut []string, err error) {
	raw, err := io.ReadAll(io.LimitReader(r, maxFileBytes+1))
	if err != nil {
		return nil, nil, err
	}
	if len(raw) > maxFileBytes {
		return nil, nil, wrong(1, 1, "more than %d bytes; a table of measurements is smaller", maxFileBytes)
	}
	for begin, what := range map[string]string{"PK\x03\x04": "a spreadsheet (.xlsx, .ods) or an archive", "\xd0\xcf\x11\xe0": "an Excel file (.xls)"} {
		if strings.HasPrefix(string(raw), begin) {
			return nil, nil, wrong(1, 1, "this is %s, not a text file; save the table as CSV", what)
		}
	}
	text, legacy := plaintext.Decode(raw)
	s, err := readSheet(text)
	if err == nil {
		p := &parser{sheet: s, table: &Table{Name: name}}
		if err = p.read(); err == nil {
			return p.table, p.leftOut, nil
		}
	}
	// In a comment, a legacy code page does no harm.
	if wrong, ok := errors.AsType[*plaintext.Error](legacy); ok {
		return nil, nil, &SyntaxError{wrong.Line, wrong.Column, wrong.Problem}
	}
	return nil, nil, err
}

var forwardPasses = regexp.MustCompile(`(?i)\b(one|two|three|four|[0-9]{1,9})\s+forward\s+pass(?:es)?\s+per\s+iteration\b`)

// forwards looks for the number of passes in comments and titles.
func forwards(lines []cell) (int, error) {
	for _, l := range lines {
		at := forwardPasses.FindStringSubmatchIndex(l.text)
		if at == nil {
			continue
		}
		word := strings.ToLower(l.text[at[2]:at[3]])
		if n, ok := map[string]int{"one": 1, "two": 2, "three": 3, "four": 4}[word]; ok {
			return n, nil
		}
		n, err := strconv.Atoi(word)
		if err != nil || n < 1 || n > maxForwards {
			return 0, wrong(l.line, at[2]+1, "%s forward passes per iteration; want 1 to %d", word, maxForwards)
		}
		return n, nil
	}
	return 1, nil
}

// parser builds a table from cells.
type parser struct {
	*sheet
	table   *Table
	offload column
	links   []column // in the order of the table's columns
	commas  bool     // the file uses decimal commas
	leftOut []string
}

// column is the position of a table's column in the sheet.
type column struct {
	head  cell
	at    int
	unit  unit
	units map[string]unit
}

func (p *parser) read() (err error) {
	if p.table.Forwards, err = forwards(p.words); err != nil {
		return err
	}
	for _, row := range p.rows {
		for _, c := range row {
			number, _, _ := amount(c.text, times())
			p.commas = p.commas || plaintext.HasDecimalComma(number)
		}
	}
	if err := p.columns(); err != nil {
		return err
	}
	p.unitRow()
	return p.samples()
}

// columns classifies the columns as the offloads, links, or neither.
func (p *parser) columns() error {
	if n := len(p.heads) - 1; n > 2*maxColumns {
		return p.heads[n].wrong("%d links; want 1 to %d", n, maxColumns)
	}
	named := map[string]bool{}
	p.offload.at = -1
	for i, h := range p.heads {
		name, u := linkUnit(h.text)
		size, isOffload := offloadUnit(h.text)
		switch {
		case isOffload && p.offload.at >= 0, named[name]:
			return h.wrong("two columns are named %q", h.text)
		case isOffload:
			p.offload = column{h, i, size, sizes()}
			continue
		case name == "" && (p.empty(i) || i == 0 && p.counts(i)):
			continue
		case name == "":
			return h.wrong("this column has no name")
		case len(name) > maxNameBytes || !utf8.ValidString(name) || strings.ContainsFunc(name, unicode.IsControl):
			return h.wrong("the name %.100q is longer than %d bytes or not plain text", name, maxNameBytes)
		}
		named[name] = true
		c := column{h, i, u, times()}
		if p.remarks(c) || foreign(h.text) {
			p.leftOut = append(p.leftOut, name)
			continue
		}
		p.links = append(p.links, c)
		p.table.Columns = append(p.table.Columns, Column{Name: name})
	}
	if n := len(p.links); n < 1 || n > maxColumns {
		return p.heads[len(p.heads)-1].wrong("%d links; want 1 to %d, each a column of seconds beside %q", n, maxColumns, offloadColumn)
	}
	return nil
}

// in returns the row's cell in a column, or an empty cell if the row is too short.
func in(row []cell, at int) cell {
	if at < len(row) {
		return row[at]
	}
	end := row[len(row)-1]
	return cell{"", end.line, end.column}
}

func (p *parser) empty(at int) bool {
	return !slices.ContainsFunc(p.rows, func(row []cell) bool { return in(row, at).text != "" })
}

// counts reports whether a column only numbers the rows, as some programs add one.
func (p *parser) counts(at int) bool {
	for i, row := range p.rows {
		n, err := strconv.Atoi(in(row, at).text)
		first, _ := strconv.Atoi(in(p.rows[0], at).text) //nolint:errcheck // the first round sees it
		if err != nil || n != first+i || first < 0 || first > 1 {
			return false
		}
	}
	return true
}

// remarks reports whether a column has text but no number.
func (p *parser) remarks(c column) bool {
	return !p.empty(c.at) && !slices.ContainsFunc(p.rows, func(row []cell) bool {
		number, _, _ := amount(in(row, c.at).text, c.units)
		_, err := p.parse(number)
		return !errors.Is(err, strconv.ErrSyntax)
	})
}

// unitRow takes a row of units below the header.
func (p *parser) unitRow() {
	if len(p.rows) == 0 {
		return
	}
	all := append([]column{p.offload}, p.links...)
	found := false
	for i, c := range all {
		text := strings.Trim(in(p.rows[0], c.at).text, "()[]")
		u, known := c.units[strings.ToLower(text)]
		if !known && !unmeasured(text) {
			return
		}
		if known {
			all[i].unit, found = u, true
		}
	}
	if found {
		p.offload, p.links, p.rows = all[0], all[1:], p.rows[1:]
	}
}

func (p *parser) samples() error {
	type entry struct {
		row     []cell
		at      cell
		offload float64
	}
	var all []entry
	for _, row := range p.rows {
		if len(row) < len(p.heads) {
			return row[len(row)-1].wrong("%d cells; the header has %d (write - where nothing was measured)", len(row), len(p.heads))
		}
		for _, c := range row[len(p.heads):] {
			if c.text != "" {
				return c.wrong("%d cells; the header has %d (write decimals with a point where commas separate cells)", len(row), len(p.heads))
			}
		}
		at := row[p.offload.at]
		offload, err := p.number(at, p.offload, 0, maxOffloadGB, "an offload in GB")
		if err != nil {
			return err
		}
		all = append(all, entry{row, at, offload})
	}
	slices.SortStableFunc(all, func(a, b entry) int { return cmp.Compare(a.offload, b.offload) })
	before := math.Inf(-1)
	for i, e := range all {
		switch {
		case i == 0 && e.offload != 0:
			return e.at.wrong("the smallest offload is %s GB; want 0, the time with all weights on the compute device", e.at.text)
		case e.offload-before < minOffloadGB:
			return e.at.wrong("offload %s beside %v: want each offload once", e.at.text, before)
		}
		before = e.offload
		if err := p.times(e.row, e.offload); err != nil {
			return err
		}
	}
	return p.complete()
}

// times takes the cells of one offload.
func (p *parser) times(row []cell, offload float64) error {
	for i, l := range p.links {
		c, link := row[l.at], &p.table.Columns[i]
		if unmeasured(c.text) {
			if offload == 0 {
				return c.wrong("%q has no time at offload 0, which all others are compared with", link.Name)
			}
			continue
		}
		seconds, err := p.number(c, l, minSeconds, maxSeconds, "seconds per iteration")
		if err != nil {
			return err
		}
		link.Samples = append(link.Samples, Sample{offload, seconds})
	}
	return nil
}

// parse reads a number without its unit.
func (p *parser) parse(text string) (float64, error) {
	text, err := plaintext.Number(text, p.commas)
	if err != nil {
		return 0, err
	}
	v, err := strconv.ParseFloat(text, 64)
	if math.IsNaN(v) {
		err = strconv.ErrSyntax
	}
	return v, err
}

// number reads a cell in GB or seconds.
func (p *parser) number(c cell, of column, low, high float64, what string) (float64, error) {
	text, u, known := amount(c.text, of.units)
	if !known {
		u = of.unit
	}
	v, err := p.parse(text)
	switch {
	case errors.Is(err, strconv.ErrSyntax):
		return 0, c.wrong("%.40q is not a number; want %s", c.text, what)
	case err != nil && !errors.Is(err, strconv.ErrRange):
		return 0, c.wrong("%v", err)
	case v < 0:
		return 0, c.wrong("%.40s is negative; want %s", c.text, what)
	}
	if v = u.of(v); !(v >= low && v <= high) {
		return 0, c.wrong("%.40s is out of range; want %s from %g to %g", c.text, what, low, high)
	}
	return v, nil
}

// complete checks that there are enough samples to fit and to predict.
func (p *parser) complete() error {
	if len(p.rows) < minSamples {
		return wrong(p.last, 1, "%d rows; want %d at least: two to fit and one to predict", len(p.rows), minSamples)
	}
	if len(p.rows) > maxRows {
		return p.rows[maxRows][0].wrong("more than %d rows", maxRows)
	}
	for i, c := range p.table.Columns {
		if len(c.Samples) < minSamples {
			return p.links[i].head.wrong("%q has %d values; want %d at least: two to fit and one to predict", c.Name, len(c.Samples), minSamples)
		}
	}
	return nil
}
