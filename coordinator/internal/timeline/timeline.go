// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package timeline defines the JSON form of one step's timeline, which forecasts and measurements
// share, and exports timelines as Chrome traces.
//
// The coordinator and the planner import it. It is pure: it reads no clock and does no I/O.
package timeline

import (
	"fmt"
	"math"
	"strings"

	"github.com/distorch/distorch/placement/gantt"
)

// RowKind is the type of resource that a row shows.
type RowKind string

// The kinds of rows.
const (
	RowEndpoint RowKind = "endpoint" // queueing at the coordinator, and transfers from and to it
	RowDevice   RowKind = "device"
	RowCopies   RowKind = "copies"   // prefetching of offloaded weights; only forecasts have it
	RowExchange RowKind = "exchange" // transfers between the members of a stage
	RowLink     RowKind = "link"     // transfers to the next stage
)

// SpanKind is the activity during a span.
type SpanKind string

// The kinds of spans.
const (
	Queue       SpanKind = "queue"
	Compute     SpanKind = "compute"
	WaitWeights SpanKind = "wait_weights"
	WaitPeer    SpanKind = "wait_peer" // for another member of the stage, or the link to it
	Transfer    SpanKind = "transfer"
)

// Timeline is one step of a deployment.
type Timeline struct {
	Seconds float64 `json:"seconds"` // when the last output has reached the endpoint
	Rows    []Row   `json:"rows"`
	// Coarse is set if a device reported no spans, so that its waits count as computing.
	Coarse bool `json:"coarse,omitempty"`
}

// Row is one resource. A forecast and a measurement of one plan use the same Key for it.
type Row struct {
	Key      string  `json:"key"`
	Kind     RowKind `json:"kind"`
	Name     string  `json:"name"`             // of a device's row: the machine
	Device   string  `json:"device,omitempty"` // such as cuda:0
	Pipeline int     `json:"pipeline"`
	Spans    []Span  `json:"spans"`
}

// Span is an interval on a row, from the start of the step.
type Span struct {
	Kind    SpanKind `json:"kind"`
	Forward int      `json:"forward"` // index of the forward among those of its pipeline
	Start   float64  `json:"start_seconds"`
	End     float64  `json:"end_seconds"`
}

// Key returns the key of a row. Stage is an index into the plan's stages, which for an endpoint's
// row is the pipeline's first stage. Member is 0 except for the further devices of a stage.
func Key(kind RowKind, stage, member int) string {
	return fmt.Sprintf("%s/%d/%d", kind, stage, member)
}

// Round rounds seconds to microseconds, which keeps the JSON short.
func Round(seconds float64) float64 { return math.Round(seconds*1e6) / 1e6 }

// Add appends a span unless it is empty. It extends the last span instead if it continues that one.
func (r *Row) Add(kind SpanKind, forward int, start, end float64) {
	s := Span{kind, forward, Round(start), Round(end)}
	if s.End <= s.Start {
		return
	}
	if n := len(r.Spans) - 1; n >= 0 && r.Spans[n].Kind == kind && r.Spans[n].Forward == forward && r.Spans[n].End == s.Start {
		r.Spans[n].End = s.End
		return
	}
	r.Spans = append(r.Spans, s)
}

// Total returns the summed seconds of the row's spans of one kind.
func (r *Row) Total(kind SpanKind) (seconds float64) {
	for _, s := range r.Spans {
		if s.Kind == kind {
			seconds += s.End - s.Start
		}
	}
	return seconds
}

// FromForecast converts a simulated step. Dequantising counts as computing, as it does in
// measurements.
func FromForecast(g *gantt.Timeline) Timeline {
	t := Timeline{Seconds: Round(g.End), Rows: make([]Row, len(g.Rows))}
	devices := map[int]int{} // number of device rows, by stage
	for i, from := range g.Rows {
		r, member := Row{Name: from.Name, Pipeline: from.Pipeline, Spans: []Span{}}, 0
		switch from.Kind {
		case gantt.RowEndpoint:
			r.Kind, r.Name = RowEndpoint, EndpointName
		case gantt.RowCopies:
			r.Kind = RowCopies
		case gantt.RowLink:
			if r.Kind = RowLink; !strings.Contains(from.Name, " → ") {
				r.Kind, r.Name = RowExchange, ExchangeName
			}
		case gantt.RowCompute:
			r.Kind, member = RowDevice, devices[from.Stage]
			devices[from.Stage]++
			if at := strings.LastIndexByte(from.Name, ' '); at >= 0 {
				r.Name, r.Device = from.Name[:at], from.Name[at+1:]
			}
		}
		r.Key = Key(r.Kind, from.Stage, member)
		t.Rows[i] = r
	}
	for _, s := range g.Spans {
		kind := Transfer
		switch {
		case s.Kind == gantt.SpanCompute, s.Label == "expand":
			kind = Compute
		case s.Kind == gantt.SpanWeights && devices[g.Rows[s.Row].Stage] > 1:
			kind = WaitPeer
		case s.Kind == gantt.SpanWeights:
			kind = WaitWeights
		}
		t.Rows[s.Row].Add(kind, s.MicroBatch, s.Start, s.End)
	}
	return t
}

// Names of the rows that belong to no machine.
const (
	EndpointName = "coordinator"
	ExchangeName = "exchange"
)
