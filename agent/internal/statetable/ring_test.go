// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package statetable

import (
	"slices"
	"testing"

	"github.com/distorch/distorch/model/graph"
)

// Chunks of any length leave the frames where appending them one by one does.
func TestMovesFillTheRing(t *testing.T) {
	for n := range int64(4 * 5 * 7 * 2) {
		c := graph.ProgramCache{First: n % 4, Last: n / 4 % 5, Zeroed: n >= 4*5*7}
		capacity, committed := c.First+c.Last, int64(0)
		buffer, want := make([]int64, capacity+7), make([]int64, capacity)
		for chunk := range int64(9) {
			frames, spare := 1+(n/20+chunk*chunk)%7, min(capacity, committed)
			if c.Zeroed {
				spare = capacity
			}
			for i := range frames {
				frame := committed + i
				if buffer[spare+i] = frame + 1; frame < c.First {
					want[frame] = frame + 1
				} else if c.Last > 0 {
					want[c.First+(frame-c.First)%c.Last] = frame + 1
				}
			}
			for _, m := range Moves(c, committed, frames) {
				if m.From < capacity || m.To+m.Frames > capacity {
					t.Fatalf("%+v: %+v is not from the spare rows into the cache", c, m)
				}
				copy(buffer[m.To:], buffer[m.From:m.From+m.Frames])
			}
			if committed += frames; !slices.Equal(buffer[:capacity], want) {
				t.Fatalf("%+v after %d frames: %v, want %v", c, committed, buffer[:capacity], want)
			}
		}
	}
}
