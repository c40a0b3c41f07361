// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/model/compare"
)

// Since returns " since 15:18" for a Unix time, with the date if it is not today. It is empty for 0.
func Since(unix int64, now time.Time) string {
	t := time.Unix(unix, 0).In(now.Location())
	switch {
	case unix == 0:
		return ""
	case t.Year() != now.Year():
		return t.Format(" since 2 Jan 2006")
	case t.YearDay() != now.YearDay():
		return t.Format(" since 2 Jan 15:04")
	}
	return t.Format(" since 15:04")
}

// Pluralize returns "1 block" or "2 blocks".
func Pluralize(n int, what string) string {
	if n == 1 {
		return "1 " + what
	}
	return fmt.Sprintf("%d %ss", n, what)
}

// FormatDeviation formats a numerical error with three digits. It is empty for NaN.
func FormatDeviation(f compare.Float) string {
	switch v := float64(f); {
	case math.IsNaN(v):
		return ""
	case math.IsInf(v, 0):
		return "inf"
	default:
		return fmt.Sprintf("%.3g", v)
	}
}

// ShortIDLength is the number of characters of an id that tables show. Commands accept such a prefix.
const ShortIDLength = 12

// JoinFew joins the result of FirstFew with commas.
func JoinFew(all []string) string {
	return output.Clean(strings.Join(FirstFew(all), ", "))
}

// FirstFew returns the first three names and a count of the rest, to keep a table narrow.
func FirstFew(names []string) []string {
	const most = 3
	if len(names) <= most {
		return names
	}
	return append(slices.Clone(names[:most]), fmt.Sprintf("and %d more", len(names)-most))
}

// Seconds returns d in seconds, rounded to microseconds for JSON output.
func Seconds(d time.Duration) float64 { return d.Round(time.Microsecond).Seconds() }

// Printer writes lines and tables to W and keeps the first error in Err.
type Printer struct {
	W   io.Writer
	Err error
}

// Line prints one formatted line without control characters.
func (p *Printer) Line(format string, args ...any) {
	if p.Err == nil {
		_, p.Err = fmt.Fprintln(p.W, output.Clean(fmt.Sprintf(format, args...)))
	}
}

// Table prints a table.
func (p *Printer) Table(header []string, rows [][]string) {
	if p.Err == nil {
		p.Err = output.WriteTable(p.W, header, rows)
	}
}

// Removed is the JSON result of a command that removes an object.
type Removed struct {
	Removed string `json:"removed"` // its name
}

// Print writes value to Stdout as JSON or YAML, or calls table for the table format.
func (env *Env) Print(format output.Format, value any, table func(io.Writer) error) error {
	return Result{Value: value, Table: table}.Write(env.Stdout, format)
}

// PrintLine is like Print for a result whose table format is one line of text.
func (env *Env) PrintLine(format output.Format, value any, line string) error {
	return env.Print(format, value, func(w io.Writer) error {
		_, err := fmt.Fprintln(w, output.Clean(line))
		return err
	})
}

// Map returns convert of each item. The result is never nil, so it is [] in JSON.
func Map[A, B any](items []A, convert func(A) B) []B {
	out := make([]B, len(items))
	for i, item := range items {
		out[i] = convert(item)
	}
	return out
}
