// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchfiles

import (
	"encoding/csv"
	"encoding/json"
	"io"
	"regexp"
	"strconv"
	"strings"

	"github.com/distorch/distorch/coordinator/farm/batch"
)

// writeTable writes one row for each prompt. Excel needs the byte-order mark to read UTF-8.
func writeTable(w io.Writer, r Report) error {
	if _, err := io.WriteString(w, "\ufeff"); err != nil {
		return err
	}
	table := csv.NewWriter(w)
	table.UseCRLF = true
	header := []string{"number", "outcome", "files"}
	if len(r.Rows) > 0 {
		for _, p := range r.Rows[0].Parameters {
			header = append(header, textCell(r.label(p.Name)))
		}
	}
	if err := table.Write(append(header, "seconds", "text", "error")); err != nil {
		return err
	}
	for _, row := range r.Rows {
		cells := []string{strconv.Itoa(row.Index + 1), textCell(string(row.Outcome)), strings.Join(row.Saved, " ")}
		for _, p := range row.Parameters {
			cells = append(cells, valueCell(p.Value))
		}
		seconds := ""
		if row.Seconds > 0 {
			seconds = strconv.FormatFloat(row.Seconds, 'f', 2, 64)
		}
		if err := table.Write(append(cells, seconds, textCell(strings.Join(row.Texts, "\n")), textCell(row.Error))); err != nil {
			return err
		}
	}
	table.Flush()
	return table.Error()
}

// maxExactDigits is the number of digits that a spreadsheet keeps of a number.
const maxExactDigits = 15

// valueCell returns a number as it is, unless a spreadsheet would round it as it would a long seed.
func valueCell(value json.RawMessage) string {
	isLongInteger := len(value) > maxExactDigits && !strings.ContainsAny(string(value), ".eE")
	if batch.IsNumber(value) && !isLongInteger || string(value) == "true" || string(value) == "false" {
		return string(value)
	}
	return textCell(valueText(value))
}

// converted matches text that a spreadsheet would read as a formula, number, date, time or truth value.
// It also matches a leading apostrophe, so that removing one apostrophe always restores the text.
var converted = regexp.MustCompile(`(?i)^(\s*[=+\-@＝＋－＠']|[\t\r\n]|\s*(true|false|[$€£(]?[.,]?[0-9][0-9\s.,:/%)$€£e+-]*([ap]m)?|` +
	`([0-9]+[\s./-]*)?(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*[\s,./-]*[0-9][0-9\s,./-]*|` +
	`[0-9]+[\s./-]*(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*)\s*$)`)

// textCell puts an apostrophe before text that a spreadsheet would not keep as text.
func textCell(text string) string {
	if converted.MatchString(text) {
		return "'" + text
	}
	return text
}
