// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package validation compares forecasts for one GPU with published step times. The CSV files of this folder state each
// source and assumption. bench/forecast-validation.md and the Planner page show the results.
//
// Package advisor imports it.
package validation

import (
	"bytes"
	"embed"
	"encoding/csv"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/whatif"
)

//go:embed *-step-times.csv
var files embed.FS

// Row is a published step time with its forecast.
type Row struct {
	Table                        string // public, held-out or other
	GPU, Model, Workload, Stored string
	Kind                         string // plain or fast
	Program, Source              string
	Precision                    kernels.Precision
	Measured, Forecast           float64 // seconds per step
}

// RelativeError is positive if the forecast is too long.
func (r Row) RelativeError() float64 { return r.Forecast/r.Measured - 1 }

// Size returns the workload's width and height, as WxH.
func (r Row) Size() string { return strings.Split(r.Workload, ",")[0] }

// Rows forecasts all published step times. It leaves out sparse attention, which distorch lacks.
func Rows() (rows []Row, err error) {
	for _, table := range []string{"public", "held-out", "other"} {
		name := table + "-step-times.csv"
		text, err := files.ReadFile(name)
		if err != nil {
			return nil, err
		}
		records, err := csv.NewReader(bytes.NewReader(text)).ReadAll()
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		for i, record := range records[1:] {
			cell := func(column string) string { return record[slices.Index(records[0], column)] }
			if strings.Contains(cell("attention"), "sparse") {
				continue
			}
			row, err := forecastRow(table, cell)
			if err != nil {
				return nil, fmt.Errorf("%s:%d: %w", name, i+2, err)
			}
			rows = append(rows, row)
		}
	}
	return rows, nil
}

func forecastRow(table string, cell func(column string) string) (r Row, err error) {
	r = Row{
		Table: table, GPU: cell("card"), Model: cell("model"), Workload: cell("workload"), Stored: cell("stored"),
		Kind: cell("kind"), Program: cell("program"), Source: cell("source"), Precision: kernels.ComfyUI,
	}
	switch {
	case r.Kind == "plain":
		r.Precision = kernels.Exact
	case strings.Contains(cell("attention"), "SageAttention"):
		r.Precision = kernels.Fastest
	}
	if r.Measured, err = strconv.ParseFloat(cell("published_s"), 64); err != nil {
		return r, err
	}
	forwards, err := strconv.ParseFloat(cell("forwards_per_step"), 64)
	if err != nil {
		return r, err
	}
	pc, err := cluster.Parse("cluster", fmt.Appendf(nil, "nodes: [{name: pc, ram: 128GB, nic: 100gbps, devices: [{device: %s}]}]", r.GPU))
	if err != nil {
		return r, err
	}
	m, err := planner.LookupPublished(r.Model)
	if err != nil {
		return r, err
	}
	stored, _ := blocktable.ParseStored(r.Stored) // Place reports an unknown one
	tables := m.Defaults(whatif.Tables{Stored: stored})
	tables.Workload = r.Workload
	source := planner.Offline{Model: m, Cluster: pc, Constraints: placement.Constraints{Split: placement.SplitAuto}, Arithmetic: arithmetic.Settings{Precision: r.Precision}}
	placed, err := source.Place(tables, placement.Objective{}, planner.Limits{}, planner.Brief)
	if err != nil {
		return r, err
	}
	if placed.Plan != nil {
		r.Forecast = forwards * placed.Plan.StepSeconds
	}
	return r, placed.Err
}

// Errors returns the median and the maximum of the rows' absolute relative errors. There must be a row.
func Errors(rows []Row) (median, worst float64) {
	var all []float64
	for _, r := range rows {
		all = append(all, math.Abs(r.RelativeError()))
	}
	slices.Sort(all)
	return (all[(len(all)-1)/2] + all[len(all)/2]) / 2, all[len(all)-1]
}
