// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan

import (
	"slices"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/report"
	"github.com/distorch/distorch/placement/whatif"
)

// writeReport prints a report in the chosen format. With reasons, a table also says why nodes are unused and what
// happens when one is lost. The lines of beside stand below the plan.
func writeReport(env *cmdutil.Env, f *planFlags, r *planner.Report, reasons bool, beside func(*cmdutil.Printer)) error {
	switch {
	case r.Plan == nil && len(r.WhatIf) == 0:
		return nil
	case f.format == svgFormat:
		_, err := env.Stdout.Write(r.Chart)
		return err
	case !f.isTable():
		return output.Write(env.Stdout, f.format, r)
	}
	p := &cmdutil.Printer{W: env.Stdout}
	if r.Verdict != nil {
		writeVerdict(p, r.Verdict)
	}
	if r.Plan != nil {
		plan := *r.Plan
		if r.Verdict != nil {
			plan.Queue = nil        // it counts forwards, and the verdict has stated the queue in images
			plan.ComfyUIAlone = nil // the verdict has stated it
		}
		writePlan(p, &plan, reasons, r.Verdict)
		beside(p)
	}
	if len(r.WhatIf) > 0 {
		if r.Plan != nil {
			p.Line("")
		}
		var cells [][]string
		for _, row := range r.WhatIf {
			cells = append(cells, row.Cells())
			if !r.WhatIf[0].Fits { // there is no step to compare with
				cells[len(cells)-1][slices.Index(whatif.Header(), "DELTA")] = ""
			}
		}
		p.Table(whatif.Header(), cells)
	}
	if len(r.CutShort) > 0 {
		p.Line("")
		p.Line("%s", planner.DescribeIncomplete(r.CutShort))
	}
	return p.Err
}

func writeVerdict(p *cmdutil.Printer, v *planner.Verdict) {
	writeParagraph := func(lines []string) {
		for _, line := range lines {
			p.Line("%s", line)
		}
		p.Line("")
	}
	writeParagraph(v.Lines())
	if v.Comparison != nil {
		p.Table(v.ComparisonTable())
		writeParagraph(v.Comparison.Lines())
		if options := v.OptionLines(); len(options) > 0 {
			writeParagraph(options)
		}
		p.Line("The rest is about the steps alone, and compares distorch with distorch on one machine.")
		writeParagraph(v.ForecastLines())
	}
	if header, rows := v.KindTable(); len(rows) > 0 {
		p.Table(header, rows)
		p.Line("")
	}
}

func writePlan(p *cmdutil.Printer, r *report.Report, reasons bool, v *planner.Verdict) {
	text := r.Explain()
	if !reasons {
		text = r.Summary()
		for _, n := range r.Notes {
			text += "note: " + n + "\n"
		}
	}
	// The plan's own comparison does not let the GPUs of one host share tokens. The verdict's does, and may be faster.
	if v != nil && len(v.Kinds) > 0 && v.Kinds[0].Fits && v.Kinds[0].StepSeconds < 0.999*r.Single.StepSeconds && len(planner.Nodes(&r.Plan)) > 1 {
		text = strings.Replace(text, "one host: "+r.SingleText()+"\n", "", 1)
	}
	if columns := output.Columns(p.W); columns > 0 {
		text = strings.Replace(text, r.StageTable(), fittedStages(&r.Plan, columns), 1)
	}
	stored := ""
	if r.Stored != "" && r.Stored != r.DType {
		stored = ", stored as " + r.Stored
	}
	precision := ""
	if r.Precision != "" {
		precision = ", precision " + r.Precision
	}
	workload := r.Workload
	if workload == planner.FormatWorkload(nil) { // a recorded model has no dimensions
		workload = "the recorded size"
	}
	p.Line("%s in %s%s at %s%s", r.Model, r.DType, stored, workload, precision)
	for line := range strings.Lines(text) {
		p.Line("%s", strings.TrimSuffix(line, "\n"))
	}
}

// fittedStages is the table of stages for a terminal: what the lines below it sum up is left out where there is no room.
func fittedStages(plan *placement.Plan, columns int) string {
	const indent = "  "
	var table, out strings.Builder
	to := output.Sized{Writer: &table, Columns: columns - len(indent)}
	header, rows := plan.StageRows()
	header, rows = output.Narrow(to, header, rows, "HOP", "STREAMING")
	_ = output.WriteTable(to, header, rows) // into memory
	for line := range strings.Lines(table.String()) {
		out.WriteString(indent + line)
	}
	return out.String()
}
