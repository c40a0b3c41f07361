// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package forecast

import (
	"fmt"
	"math"
	"slices"
	"strings"
)

// Errors summarises the magnitudes of relative errors, predicted/measured - 1.
type Errors struct {
	Compared int     `json:"compared_rows"`
	Mean     float64 `json:"mean_error"`  // of the absolute errors
	Worst    float64 `json:"worst_error"` // the largest of them
}

// Row is one measurement with its forecast.
type Row struct {
	OffloadGB  float64 `json:"offload_gb"`
	Measured   float64 `json:"measured_seconds"`
	Predicted  float64 `json:"predicted_seconds"`
	Error      float64 `json:"error"`  // Predicted/Measured - 1
	Fitted     bool    `json:"fitted"` // one of the two rows to which the line was fitted
	Overlapped float64 `json:"overlapped_seconds"`
	Low        float64 `json:"low_seconds"` // Low and High are the 90 % prediction interval
	High       float64 `json:"high_seconds"`
}

// ColumnReport is one link's line and rows.
type ColumnReport struct {
	Name         string  `json:"name"`
	BaseSeconds  float64 `json:"base_seconds"`
	SecondsPerGB float64 `json:"seconds_per_gb"`
	GBPerSecond  float64 `json:"gb_per_second"` // 0 if offloading costs nothing
	Rows         []Row   `json:"rows"`
	Errors               // of the predicted rows
}

// Line returns the column's fitted line.
func (c ColumnReport) Line() Line { return Line{c.BaseSeconds, c.SecondsPerGB} }

// TableReport is one table's columns.
type TableReport struct {
	Name     string         `json:"name"`
	Forwards int            `json:"forwards_per_iteration"`
	Columns  []ColumnReport `json:"columns"`
	Errors
}

// OtherTable is the error of a baseline that applies the first table's seconds per GB and forward to the later
// tables' columns of the same name. It uses those tables' own time at offload 0 and forwards per iteration.
type OtherTable struct {
	From     string `json:"from"`
	Errors          // over every row with an offload, because none of them was fitted
	SameRows Errors `json:"same_rows"` // over the rows that the columns' own lines predict too
}

// Baselines are the errors of simpler rules on the same measurements.
type Baselines struct {
	NoSlowdown Errors      `json:"no_slowdown"`           // every predicted row takes the time of offload 0
	OtherTable *OtherTable `json:"other_table,omitempty"` // nil unless a later table shares a column's name with the first
}

// Overlap is the fraction of the predicted rows' measured time that prefetching would save: 1 -
// overlapped/measured.
type Overlap struct {
	MeanSaving float64 `json:"mean_saving"`
	BestSaving float64 `json:"best_saving"`
}

// Report is the outcome over all tables.
type Report struct {
	Tables []TableReport `json:"tables"`
	Errors
	Baselines Baselines `json:"baselines"`
	Overlap   Overlap   `json:"overlap"`
	InTurn    Errors    `json:"in_turn"`         // the same rows, each predicted from all smaller offloads of its link
	Within    float64   `json:"within_interval"` // fraction of the same rows that lie in their interval
}

// tally adds up relative errors.
type tally struct {
	rows       int
	sum, worst float64
}

func (t *tally) add(predicted, measured float64) float64 {
	e := predicted/measured - 1
	t.rows++
	t.sum += math.Abs(e)
	t.worst = max(t.worst, math.Abs(e))
	return e
}

func (t *tally) errors() Errors {
	if t.rows == 0 {
		return Errors{}
	}
	return Errors{t.rows, t.sum / float64(t.rows), t.worst}
}

// fitted is the number of a column's smallest offloads to which its line is fitted.
const fitted = 2

// Validate fits every column to its two smallest offloads, predicts its other rows, and compares them with the
// measurements. Tables and columns keep their order. The other-table baseline uses the constants of the first
// table. An error names the table and column that break a guarantee of Read.
func Validate(tables ...*Table) (*Report, error) {
	for _, t := range tables {
		if err := t.check(); err != nil {
			return nil, err
		}
	}
	r := &Report{Tables: []TableReport{}}
	var all, none, inTurn tally
	var saved, within float64
	for _, t := range tables {
		var ofTable tally
		report := TableReport{Name: t.Name, Forwards: t.Forwards, Columns: []ColumnReport{}}
		errors := scatterOf(t.Columns)
		for _, c := range t.Columns {
			link := knownLink(c.Name)
			column, own := predict(c, t.Forwards, estimate(c.Samples[:fitted], link, t.Forwards, errors))
			report.Columns = append(report.Columns, column)
			ofTable.merge(own)
			for i, row := range column.Rows[fitted:] {
				inTurn.add(estimate(c.Samples[:fitted+i], link, t.Forwards, errors).At(row.OffloadGB), row.Measured)
				if row.Low <= row.Measured && row.Measured <= row.High {
					within++
				}
				none.add(c.Samples[0].Seconds, row.Measured)
				saving := 1 - row.Overlapped/row.Measured
				saved += saving
				if none.rows == 1 || saving > r.Overlap.BestSaving {
					r.Overlap.BestSaving = saving
				}
			}
		}
		report.Errors = ofTable.errors()
		all.merge(ofTable)
		r.Tables = append(r.Tables, report)
	}
	r.Errors, r.Baselines.NoSlowdown, r.InTurn = all.errors(), none.errors(), inTurn.errors()
	if all.rows > 0 {
		r.Within = within / float64(all.rows)
		r.Overlap.MeanSaving = saved / float64(all.rows)
	}
	r.Baselines.OtherTable = otherTable(tables, r)
	return r, nil
}

func (t *tally) merge(o tally) {
	t.rows += o.rows
	t.sum += o.sum
	t.worst = max(t.worst, o.worst)
}

func predict(c Column, forwards int, l Estimate) (ColumnReport, tally) {
	report := ColumnReport{Name: c.Name, BaseSeconds: l.BaseSeconds, SecondsPerGB: l.SecondsPerGB, GBPerSecond: l.GBPerSecond(forwards)}
	var own tally
	for i, s := range c.Samples {
		row := Row{OffloadGB: s.OffloadGB, Measured: s.Seconds, Predicted: s.Seconds, Fitted: i < fitted, Overlapped: l.Overlapped(s.OffloadGB)}
		row.Low, row.High = l.Interval(s.OffloadGB)
		if !row.Fitted {
			row.Predicted = l.At(s.OffloadGB)
			row.Error = own.add(row.Predicted, s.Seconds)
		}
		report.Rows = append(report.Rows, row)
	}
	report.Errors = own.errors()
	return report, own
}

func otherTable(tables []*Table, r *Report) *OtherTable {
	if len(tables) < 2 {
		return nil
	}
	from := tables[0]
	var every, same tally
	for _, t := range tables[1:] {
		for _, c := range t.Columns {
			i := slices.IndexFunc(from.Columns, func(f Column) bool { return strings.EqualFold(f.Name, c.Name) })
			if i < 0 {
				continue
			}
			l := Line{c.Samples[0].Seconds, r.Tables[0].Columns[i].SecondsPerGB * float64(t.Forwards) / float64(from.Forwards)}
			for j, s := range c.Samples[1:] {
				every.add(l.At(s.OffloadGB), s.Seconds)
				if j+1 >= fitted {
					same.add(l.At(s.OffloadGB), s.Seconds)
				}
			}
		}
	}
	if every.rows == 0 {
		return nil
	}
	return &OtherTable{from.Name, every.errors(), same.errors()}
}

// check returns an error unless a table meets the guarantees of Read.
func (t *Table) check() error {
	if t.Forwards < 1 || t.Forwards > maxForwards {
		return fmt.Errorf("table %q: %d forwards per iteration; want 1 to %d", t.Name, t.Forwards, maxForwards)
	}
	for _, c := range t.Columns {
		if err := c.check(); err != nil {
			return fmt.Errorf("table %q: column %q: %w", t.Name, c.Name, err)
		}
	}
	return nil
}

func (c Column) check() error {
	if len(c.Samples) < minSamples {
		return fmt.Errorf("%d samples; want %d at least", len(c.Samples), minSamples)
	}
	for i, s := range c.Samples {
		switch {
		case i == 0 && s.OffloadGB != 0:
			return fmt.Errorf("the first sample offloads %v GB; want 0", s.OffloadGB)
		case i > 0 && !(s.OffloadGB-c.Samples[i-1].OffloadGB >= minOffloadGB) || s.OffloadGB > maxOffloadGB:
			return fmt.Errorf("offload %v GB is not ascending or out of range", s.OffloadGB)
		case !(s.Seconds >= minSeconds && s.Seconds <= maxSeconds):
			return fmt.Errorf("%v seconds at %v GB are out of range", s.Seconds, s.OffloadGB)
		}
	}
	return nil
}
