// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package timeline

import (
	"math"
	"slices"
	"strings"
)

// Trace is a file in Chrome's Trace Event Format, which Perfetto opens.
type Trace struct {
	Events []TraceEvent `json:"traceEvents"`
}

// TraceEvent is a complete event (phase X) or the name of a process or thread (phase M).
type TraceEvent struct {
	Name     string         `json:"name"`
	Phase    string         `json:"ph"`
	Process  int            `json:"pid"`
	Thread   int            `json:"tid"`
	Start    int64          `json:"ts"` // microseconds
	Duration int64          `json:"dur,omitempty"`
	Args     map[string]any `json:"args"`
}

// Add appends a timeline as a new process with a thread for each row. The spans of one thread must
// not overlap, so a row whose spans do gets further threads.
func (t *Trace) Add(name string, from Timeline) {
	process, thread := 1, 0
	if n := len(t.Events); n > 0 {
		process = t.Events[n-1].Process + 1
	}
	for _, e := range t.Events {
		thread = max(thread, e.Thread)
	}
	t.Events = append(t.Events, TraceEvent{Name: "process_name", Phase: "M", Process: process, Args: map[string]any{"name": name}})
	for _, row := range from.Rows {
		var ends []int64 // of the last span, by thread of this row
		for _, s := range row.Spans {
			start, end := int64(math.Round(s.Start*1e6)), int64(math.Round(s.End*1e6))
			lane := slices.IndexFunc(ends, func(e int64) bool { return e <= start })
			if lane < 0 {
				lane, ends = len(ends), append(ends, 0)
				args := map[string]any{"name": strings.TrimSpace(row.Name + " " + row.Device)}
				t.Events = append(t.Events, TraceEvent{Name: "thread_name", Phase: "M", Process: process, Thread: thread + lane + 1, Args: args})
			}
			ends[lane] = end
			t.Events = append(t.Events, TraceEvent{
				Name: string(s.Kind), Phase: "X", Process: process, Thread: thread + lane + 1, Start: start, Duration: end - start,
				Args: map[string]any{"forward": s.Forward, "pipeline": row.Pipeline},
			})
		}
		thread += len(ends)
	}
}
