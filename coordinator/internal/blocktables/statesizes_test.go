// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktables

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/test/support/recordedtest"
)

func TestFitBindsAGraphOnce(t *testing.T) {
	chain := recordedtest.Chain{File: strings.Repeat("a", 64), Rows: 64, Factor: 1}
	table := new(Cache).decode(chain.Table(t).Encode())
	for rows, want := range map[int]Fit{64: Suitable, 8: Oversized, 4096: Unplaced} {
		chain.Rows = rows
		g, err := recording.Parse(chain.JSON(t))
		if err != nil {
			t.Fatal(err)
		}
		allocations := testing.AllocsPerRun(2, func() { // it does not count a first call
			if got, err := table.Fit("diffusion", []*recording.Graph{g}); got != want || err != nil {
				t.Errorf("%d rows: got %v, %v; want %v", rows, got, err, want)
			}
		})
		if want != Unplaced && allocations > 5 {
			t.Errorf("%d rows: asking again takes %v allocations", rows, allocations)
		}
	}
}
