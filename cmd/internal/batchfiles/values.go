// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package batchfiles reads and writes the local files of a batch: the lists of values for --vary, and the
// output folder with its table and contact sheet.
//
// The comfy commands import it.
package batchfiles

import (
	"bytes"
	"encoding/csv"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/internal/base/plaintext"
)

const (
	maxRows    = batch.MaxPrompts + 100 // with a title and headings
	maxColumns = 16_384                 // as in Excel
	maxCells   = 4_000_000
)

var (
	errTooManyValues = fmt.Errorf("the file has more than %d values, which is the limit of prompts in a batch; split it, and send several batches", batch.MaxPrompts)
	errTooManyCells  = fmt.Errorf("the table exceeds the limit of %d columns or %d cells; delete the columns that the batch does not use", maxColumns, maxCells)
)

// Value is a value as the user wrote it. Line counts from 1, and is 0 for a value on the command line.
type Value struct {
	Text string
	Line int
}

// ParseList splits a comma-separated list from the command line. A value in double quotes may contain commas.
func ParseList(list string) ([]Value, error) {
	r := csv.NewReader(strings.NewReader(list))
	r.LazyQuotes, r.TrimLeadingSpace, r.FieldsPerRecord = true, true, -1
	rows, err := r.ReadAll()
	if err != nil {
		return nil, err
	}
	var values []Value
	for _, cell := range slices.Concat(rows...) {
		values = append(values, Value{Text: strings.TrimSpace(cell)})
	}
	return values, nil
}

// ParseFile returns the values in a file, and a warning if it had to guess or skip a row. A .csv or .tsv
// file is a table, in which a heading equal to input selects the column. Any other file has one value on
// each line. Blank lines are skipped.
func ParseFile(name string, content []byte, input string) (values []Value, warning string, err error) {
	if bytes.HasPrefix(content, []byte("PK\x03\x04")) || bytes.HasPrefix(content, []byte("\xd0\xcf\x11\xe0")) || bytes.HasPrefix(content, []byte(`{\rtf`)) {
		return nil, "", errors.New("this is a spreadsheet or a formatted document; save it as CSV or as plain text")
	}
	if IsMedia(name) {
		return nil, "", errors.New("this is not a list of values; to use the file itself, leave out the @")
	}
	text, err := plaintext.Decode(content)
	if err != nil {
		return nil, "", err
	}
	switch strings.ToLower(filepath.Ext(name)) {
	case ".csv", ".tsv":
		values, err = parseTable(text, input)
		warning = strings.Join(findTableWarnings(text, values, input), "; ")
		values = slices.DeleteFunc(values, isEmpty)
	default:
		values = parseLines(text)
	}
	if len(values) > batch.MaxPrompts {
		return nil, "", errTooManyValues
	}
	if err == nil && len(values) == 0 {
		err = errors.New("the file has no values; write one on each line")
	}
	return values, warning, err
}

func isEmpty(v Value) bool { return v.Text == "" }

// totalRow matches a row of several cells that begins with the label of a sum.
var totalRow = regexp.MustCompile(`(?i)^"?(grand total|totals?|sum):?"?[,;\t]`)

// findTableWarnings describes the rows of a table that may not be read as the user meant them.
func findTableWarnings(text string, column []Value, input string) (warnings []string) {
	if len(column) == 0 {
		return nil
	}
	if column[0].Line == 1 {
		warnings = append(warnings, fmt.Sprintf("the table has no heading %q, so its first row is used as a value", input))
	}
	if i := slices.IndexFunc(column, isEmpty); i >= 0 {
		warnings = append(warnings, fmt.Sprintf("rows with an empty cell below %q are skipped, such as line %d", input, column[i].Line))
	}
	if last := column[len(column)-1]; !isEmpty(last) && totalRow.MatchString(skipLines(text, last.Line-1)) {
		warnings = append(warnings, fmt.Sprintf("line %d looks like a total and is used as a value", last.Line))
	}
	return warnings
}

// skipLines returns text without its first n lines.
func skipLines(text string, n int) string {
	for range n {
		_, text, _ = strings.Cut(text, "\n")
	}
	return text
}

// quotedCell matches a cell that a spreadsheet has quoted and that fills its lines.
var quotedCell = regexp.MustCompile(`^"((?:[^"]|"")*)"[ \t]*(?:\n|$)`)

// parseLines returns the non-blank lines of text. It unquotes a line only if the whole line is one quoted
// cell, because prompts often contain quotation marks. It stops at the first value beyond the limit of a batch.
func parseLines(text string) []Value {
	var values []Value
	for line := 1; text != "" && len(values) <= batch.MaxPrompts; {
		cell, rest, _ := strings.Cut(text, "\n")
		if text[0] == '"' {
			if m := quotedCell.FindStringSubmatch(text); m != nil {
				cell, rest = strings.ReplaceAll(m[1], `""`, `"`), text[len(m[0]):]
			}
		}
		if cell := trimCell(cell); cell != "" {
			values = append(values, Value{cell, line})
		}
		line += strings.Count(text[:len(text)-len(rest)], "\n")
		text = rest
	}
	return values
}

// trimCell removes white space, and the byte-order marks that joining files leaves behind.
func trimCell(cell string) string { return strings.TrimSpace(strings.Trim(cell, "\ufeff")) }

// parseTable returns the column with the heading input, or the only column of a table without that heading.
func parseTable(text, input string) ([]Value, error) {
	separators := []rune{',', ';', '\t'}
	if first, rest, _ := strings.Cut(text, "\n"); len(first) == len("sep=;") && strings.HasPrefix(first, "sep=") { // Excel's hint
		separators, text = []rune{rune(first[4])}, "\n"+rest
	}
	var single []Value
	var problem error
	for _, separator := range separators {
		rows, err := readRows(text, separator)
		if errors.Is(err, errTooManyValues) || errors.Is(err, errTooManyCells) {
			problem = err
		}
		if err != nil {
			continue
		}
		values, isOneOfMany, err := selectColumn(rows, input)
		switch {
		case err != nil:
			problem = err
		case isOneOfMany:
			return values, nil
		case single == nil || textLength(values) < textLength(single): // This separator strips empty columns.
			single = values
		}
	}
	if problem == nil && single == nil && strings.TrimSpace(text) != "" {
		_, problem = readRows(text, separators[0])
	}
	return single, problem
}

func textLength(values []Value) (n int) {
	for _, v := range values {
		n += len(v.Text)
	}
	return n
}

// readRows returns the rows that have a non-empty cell.
func readRows(text string, separator rune) (rows [][]Value, _ error) {
	if hasTooManyCells(text, separator) {
		return nil, errTooManyCells
	}
	r := csv.NewReader(strings.NewReader(text))
	r.Comma, r.FieldsPerRecord, r.ReuseRecord = separator, -1, true
	for len(rows) <= maxRows {
		cells, err := r.Read()
		if errors.Is(err, io.EOF) {
			return rows, nil
		}
		if err != nil {
			return nil, fmt.Errorf("%w; fix the quotation marks, or name the file .txt to take each line as it is", err)
		}
		line, _ := r.FieldPos(0)
		row := make([]Value, len(cells))
		for i, cell := range cells {
			row[i] = Value{trimCell(cell), line}
		}
		if textLength(row) > 0 {
			rows = append(rows, row)
		}
	}
	return nil, errTooManyValues
}

// hasTooManyCells counts the separators outside quotes, because the CSV reader builds a row before it can be counted.
func hasTooManyCells(text string, separator rune) bool {
	inRow, inTable, isQuoted := 0, 0, false
	for _, r := range text {
		switch {
		case r == '"':
			isQuoted = !isQuoted
		case isQuoted:
		case r == '\n':
			inRow = 0
		case r == separator:
			if inRow, inTable = inRow+1, inTable+1; inRow >= maxColumns || inTable >= maxCells {
				return true
			}
		}
	}
	return false
}

// selectColumn returns the cells below the heading input. Without that heading, or with that
// heading alone, every row must have one non-empty cell.
func selectColumn(rows [][]Value, input string) (values []Value, isOneOfMany bool, _ error) {
	column, width := -1, 1
	for i, row := range rows {
		column = slices.IndexFunc(row, func(v Value) bool { return strings.EqualFold(v.Text, input) })
		if column >= 0 && (i == 0 || textLength(row) > len(row[column].Text)) { // Alone in a later row, it is a value.
			rows, width = rows[i+1:], len(row)
			break
		}
	}
	for _, row := range rows {
		filled := slices.DeleteFunc(slices.Clone(row), isEmpty)
		switch {
		case len(filled) > width:
			return nil, false, fmt.Errorf("line %d has %d cells; give the column to use the heading %q, or name the file .txt to take each line as it is", row[0].Line, len(filled), input)
		case width == 1:
			values = append(values, filled[0])
		case column < len(row):
			values = append(values, row[column])
		default:
			values = append(values, Value{Line: row[0].Line})
		}
	}
	return values, width > 1, nil
}

// Encode converts values to JSON of the same type as current, the input's value in the workflow.
func Encode(values []Value, current json.RawMessage) ([]json.RawMessage, error) {
	hasCommas := slices.ContainsFunc(values, func(v Value) bool { return plaintext.HasDecimalComma(v.Text) })
	encoded := make([]json.RawMessage, len(values))
	for i, v := range values {
		var err error
		switch {
		case batch.IsNumber(current):
			encoded[i], err = encodeNumber(v.Text, hasCommas)
		case string(current) == "true" || string(current) == "false":
			encoded[i] = json.RawMessage(strings.ToLower(v.Text))
			if s := string(encoded[i]); s != "true" && s != "false" {
				err = fmt.Errorf("%s is not true or false", plaintext.Quote(v.Text))
			}
		default:
			encoded[i], err = json.Marshal(v.Text)
		}
		if err != nil && v.Line > 0 {
			return nil, fmt.Errorf("line %d: %w", v.Line, err)
		}
		if err != nil {
			return nil, err
		}
	}
	return encoded, nil
}

// decimal matches a number. Its groups are the minus sign, the integer part without leading zeros, the
// fraction and the exponent.
var decimal = regexp.MustCompile(`^(?:\+|(-))?0*([0-9]*)(?:(\.[0-9]+)|\.)?([eE][+-]?[0-9]+)?$`)

// encodeNumber keeps the digits of text, because a seed does not fit into a float64.
func encodeNumber(text string, hasCommas bool) (json.RawMessage, error) {
	number, err := plaintext.Number(text, hasCommas)
	if err != nil {
		return nil, err
	}
	m := decimal.FindStringSubmatch(number)
	if m == nil || !strings.ContainsAny(strings.TrimSuffix(number, m[4]), "0123456789") {
		return nil, fmt.Errorf("%s is not a number, and the input takes numbers", plaintext.Quote(text))
	}
	if m[2] == "" {
		m[2] = "0"
	}
	return json.RawMessage(strings.Join(m[1:], "")), nil
}
