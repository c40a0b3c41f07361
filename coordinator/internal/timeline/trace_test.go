// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package timeline

import (
	"fmt"
	"slices"
	"testing"
)

func TestTraceSeparatesProcessesAndOverlappingSpans(t *testing.T) {
	row := Row{Name: "den", Device: "cuda:0"}
	row.Add(Compute, 0, 0, 0.5)
	row.Add(Compute, 0, 0.5, 1) // continues the first
	row.Add(Queue, 1, 0.25, 1)
	row.Add(WaitWeights, 1, 1, 1) // empty
	row.Add(Compute, 1, 1, 2)
	var trace Trace
	trace.Add("measured", Timeline{Rows: []Row{row}})
	trace.Add("forecast", Timeline{Rows: []Row{{Name: "den", Spans: row.Spans[:1]}}})
	var got []string
	for _, e := range trace.Events {
		if e.Phase == "M" {
			got = append(got, fmt.Sprint(e.Process, e.Thread, " ", e.Args["name"]))
		} else {
			got = append(got, fmt.Sprint(e.Process, e.Thread, " ", e.Name, " ", e.Start, e.Duration))
		}
	}
	want := []string{
		"1 0 measured", "1 1 den cuda:0", "1 1 compute 0 1000000", "1 2 den cuda:0", "1 2 queue 250000 750000", "1 1 compute 1000000 1000000",
		"2 0 forecast", "2 3 den", "2 3 compute 0 1000000",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q", got)
	}
}
