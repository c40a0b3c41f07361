// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package harness

import (
	"fmt"
	"io"
	"runtime"
	"time"

	"github.com/distorch/distorch/bench/internal/figures"
)

// Report prints figures as they are measured, and collects them as table rows.
type Report struct {
	w    io.Writer
	Rows []figures.Row // of the current section
	GPU  string        // the model of the measured GPU, or "" for the CPU
}

// NewReport prints the first line of a report to w.
func NewReport(w io.Writer) *Report {
	fmt.Fprintf(w, "distorch bench, %s/%s, %d CPUs\n", runtime.GOOS, runtime.GOARCH, runtime.NumCPU())
	return &Report{w: w}
}

// Heading prints the title of a section.
func (r *Report) Heading(title string) { fmt.Fprintf(r.w, "\n%s\n", title) }

// Note prints a line that is not recorded.
func (r *Report) Note(format string, args ...any) { fmt.Fprintf(r.w, "  "+format+"\n", args...) }

// Target is the limit that a ratio should meet. A Want of 0 is no limit.
type Target struct {
	Want  float64
	IsMax bool // the ratio must not be above Want
}

// Figure prints and collects one ratio with its target and the measurements behind it.
func (r *Report) Figure(name string, ratio float64, t Target, detail string, args ...any) {
	if t.Want == 0 {
		r.Ratio(name, ratio, detail, args...)
		return
	}
	sign, ok := "≥", ratio >= t.Want
	if t.IsMax {
		sign, ok = "≤", ratio <= t.Want
	}
	r.Row(name, fmt.Sprintf("%.3f", ratio), Verdict(fmt.Sprintf("%s %.4g", sign, t.Want), ok), detail, args...)
}

// Ratio prints and collects one ratio that has no target.
func (r *Report) Ratio(name string, ratio float64, detail string, args ...any) {
	r.Row(name, fmt.Sprintf("%.3f", ratio), "", detail, args...)
}

// Row prints and collects one figure. goal is "" for a figure without a target.
func (r *Report) Row(name, value, goal, detail string, args ...any) {
	detail = fmt.Sprintf(detail, args...)
	r.Note("%-44s %8s  %-16s  %s", name, value, goal, detail)
	r.Rows = append(r.Rows, figures.Row{Name: name, Value: value, Target: goal, Details: detail})
}

// Verdict returns goal, marked if it was not met.
func Verdict(goal string, met bool) string {
	if met {
		return goal
	}
	return goal + figures.MissedSuffix
}

// Seconds formats a duration with four significant digits.
func Seconds(d time.Duration) string { return fmt.Sprintf("%.4g s", d.Seconds()) }
