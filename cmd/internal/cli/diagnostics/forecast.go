// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnostics

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/placement/forecast"
)

func newForecast(env *cmdutil.Env) *cobra.Command {
	cmd := cmdutil.Group(&cobra.Command{
		Use:   "forecast",
		Short: "Check the forecast model against measurements",
		Example: `# Check the forecast against a table of measurements.
distorch forecast validate offload.csv

# Also plot the table.
distorch forecast validate offload.csv --svg plots`,
	})
	cmd.AddCommand(newForecastValidate(env))
	return cmd
}

func newForecastValidate(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "validate TABLE.csv...",
		Short: "Check the offloading forecast against measured times",
		Long: `Reads CSV tables of seconds per iteration against gigabytes of offloaded weights, with
a column for each kind of link. It needs no cluster.

  # RTX 3090, 1024x1024. Two forward passes per iteration.
  offload_gb,pcie3x8,nvlink
  0,4.28,4.28
  1.2,4.71,4.37
  4.8,6.07,

One row must have an offload of 0 and no empty cells. Each link needs at least three
values. Files exported from a spreadsheet work too. For an invalid table, the exit
code is 2 and the error gives the line and column.

The command fits each column to its two smallest offloads, predicts the other rows
with an interval, and prints the mean and worst error. A column name such as pcie4x16
is used as a hint about the link. Three other rules are shown for comparison: a fit to
all smaller offloads, no slowdown, and the first table's seconds per GB. It also
estimates the step time if transfers overlapped computation.`,
		Example: `# Check the forecast against a table of measurements.
distorch forecast validate offload.csv

# Also plot the table.
distorch forecast validate offload.csv --svg plots`,
		Args: atLeastOne("TABLE.csv"),
	}
	format := cmdutil.AddOutputFlag(cmd)
	dir := cmd.Flags().String("svg", "", "write a plot of each table to TABLE.svg in this `folder`")
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		var tables []*forecast.Table
		for _, path := range args {
			t, leftOut, err := readForecastTable(path)
			if err != nil {
				return err
			}
			if len(leftOut) > 0 {
				fmt.Fprintf(env.Stderr, "%s: no seconds in %s: left out\n", path, output.Clean(strings.Join(leftOut, ", ")))
			}
			for i, other := range tables {
				if *dir != "" && other.Name == t.Name {
					return cmdutil.UsageError(fmt.Errorf("%s and %s would both be plotted as %s.svg; rename one", args[i], path, t.Name))
				}
			}
			tables = append(tables, t)
		}
		r, err := forecast.Validate(tables...)
		if err != nil {
			return err
		}
		if *dir != "" {
			if err := plotForecasts(cmd.Context(), *dir, r); err != nil {
				return err
			}
		}
		if *format != output.Table {
			return output.Write(env.Stdout, *format, r)
		}
		return writeForecasts(env, r)
	}
	return cmd
}

func readForecastTable(path string) (t *forecast.Table, leftOut []string, err error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, nil, cmdutil.UsageError(err)
	}
	defer f.Close()
	name := strings.TrimSuffix(filepath.Base(path), filepath.Ext(path))
	t, leftOut, err = forecast.Read(name, f)
	if syntax, ok := errors.AsType[*forecast.SyntaxError](err); ok {
		return nil, nil, cmdutil.UsageError(fmt.Errorf("%s:%w", path, syntax))
	}
	if err != nil {
		return nil, nil, cmdutil.UsageError(fmt.Errorf("%s: %w", path, err))
	}
	return t, leftOut, nil
}

func plotForecasts(ctx context.Context, dir string, r *forecast.Report) error {
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return err
	}
	for _, t := range r.Tables {
		drawing := drawForecast(t)
		f, err := cmdutil.ReserveFile(ctx, filepath.Join(dir, t.Name+".svg"), len(drawing), 0o666)
		if err != nil {
			return err
		}
		if err := f.Commit(drawing); err != nil {
			return err
		}
	}
	return nil
}

func writeForecasts(env *cmdutil.Env, r *forecast.Report) error {
	p := &cmdutil.Printer{W: env.Stdout}
	for _, t := range r.Tables {
		p.Line("%s, %s per iteration", output.Clean(t.Name), cmdutil.Pluralize(max(t.Forwards, 1), "forward"))
		links, rows := [][]string{}, [][]string{}
		for _, c := range t.Columns {
			rate := ""
			if c.GBPerSecond > 0 {
				rate = fmt.Sprintf("%.3g", c.GBPerSecond)
			}
			links = append(links, []string{c.Name, fmt.Sprintf("%.2f", c.BaseSeconds), fmt.Sprintf("%.4f", c.SecondsPerGB), rate, fmt.Sprint(c.Compared), formatPercent(c.Mean), formatPercent(c.Worst)})
			for _, x := range c.Rows {
				predicted, sure, off := fmt.Sprintf("%.2f", x.Predicted), fmt.Sprintf("%.2f to %.2f", x.Low, x.High), formatSignedPercent(x.Error)
				if x.Fitted {
					predicted, sure, off = "fitted", "", ""
				}
				rows = append(rows, []string{c.Name, fmt.Sprint(x.OffloadGB), fmt.Sprint(x.Measured), predicted, off, fmt.Sprintf("%.2f", x.Overlapped), sure})
			}
		}
		p.Table([]string{"LINK", "BASE S", "S PER GB", "GB/S", "PREDICTED", "MEAN ERROR", "WORST"}, links)
		p.Line("")
		p.Table([]string{"LINK", "OFFLOAD GB", "MEASURED S", "FORECAST S", "ERROR", "OVERLAPPED S", "9 OF 10 LIE IN"}, rows)
		p.Line("")
	}
	p.Table([]string{"RULE", "ROWS", "MEAN ERROR", "WORST"}, forecastRules(r))
	p.Line("")
	p.Line("overlapping transfers with computation would save %s of the measured time on average, %s at best",
		formatPercent(r.Overlap.MeanSaving), formatPercent(r.Overlap.BestSaving))
	return p.Err
}

// forecastRules returns the rows of the summary table: the errors of the forecast and of the
// baselines.
func forecastRules(r *forecast.Report) (rows [][]string) {
	add := func(rule string, e forecast.Errors) {
		rows = append(rows, []string{rule, fmt.Sprint(e.Compared), formatPercent(e.Mean), formatPercent(e.Worst)})
	}
	add("two smallest offloads", r.Errors)
	add("all smaller offloads", r.InTurn)
	add("no slowdown", r.Baselines.NoSlowdown)
	if other := r.Baselines.OtherTable; other != nil {
		add(fmt.Sprintf("seconds per GB of %s", other.From), other.Errors)
		add("the same, on the rows of the first rule", other.SameRows)
	}
	return rows
}
