// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

// TestWork: whatever nodes fail and however a reader jumps, every piece that is asked
// for comes, no node brings one twice at a time, and what is there ahead of its use stays
// within its room.
func TestWork(t *testing.T) {
	for seed := range uint64(300) {
		r := rand.New(rand.NewPCG(seed, 1))
		w := scheduler{tasks: make([]task, 1+r.IntN(40)), window: r.IntN(4)}
		for i := range w.tasks {
			if r.IntN(5) > 0 {
				w.ahead = append(w.ahead, i)
			}
		}
		nodes := 1 + r.IntN(3)
		now := time.Duration(0)
		type on struct{ piece, node int }
		under := []on{}
		for i := range w.tasks { // read one after another
			for turns := 0; !w.tasks[i].there; turns++ {
				if turns > 10_000 {
					t.Fatalf("seed %d: piece %d never comes: %+v", seed, i, w)
				}
				w.ask(i)
				now += time.Duration(r.IntN(300)) * time.Millisecond
				if n := r.IntN(nodes); r.IntN(2) == 0 {
					if p, ok := w.take(n, now); ok {
						for _, u := range under {
							if u == (on{p, n}) {
								t.Fatalf("seed %d: node %d is to bring piece %d twice", seed, n, p)
							}
						}
						if w.tasks[p].there {
							t.Fatalf("seed %d: piece %d is there already", seed, p)
						}
						under = append(under, on{p, n})
					}
				}
				if w.window > 0 && w.unclaimed > w.window {
					t.Fatalf("seed %d: %d pieces ahead, there is room for %d", seed, w.unclaimed, w.window)
				}
				if len(under) == 0 || r.IntN(2) == 0 {
					continue
				}
				k := r.IntN(len(under))
				u := under[k]
				under = append(under[:k], under[k+1:]...)
				if r.IntN(4) == 0 {
					w.failed(u.piece, u.node)
				} else {
					w.received(u.piece, u.node)
				}
			}
			w.claim(i)
			if r.IntN(3) == 0 {
				w.gone(i)
			}
		}
	}
}

// TestLate: a piece that somebody waits for is asked of another node when one takes too
// long, and only then.
func TestLate(t *testing.T) {
	w := scheduler{tasks: make([]task, 2)}
	w.ask(1)
	if i, ok := w.take(0, 0); !ok || i != 1 {
		t.Fatalf("took %d, %v", i, ok)
	}
	if i, ok := w.take(1, hedgeDelay); ok {
		t.Errorf("piece %d is asked for twice at once", i)
	}
	if i, ok := w.take(1, hedgeDelay+1); !ok || i != 1 {
		t.Errorf("nobody else brings the late piece: %d, %v", i, ok)
	}
	if !w.received(1, 1) || w.received(1, 0) {
		t.Error("it comes first once")
	}
	w.gone(1)
	if w.received(1, 0) {
		t.Error("a piece that was read and is gone is there again, and nobody lets it go")
	}
	w.ask(1)
	if !w.received(1, 0) {
		t.Error("a piece that somebody waits for is not taken")
	}
}

// TestRAMFirst: nodes give what they have in their RAM before what they would read from
// a disk.
func TestRAMFirst(t *testing.T) {
	w := scheduler{tasks: make([]task, 6), ahead: []int{0, 1, 2, 3, 4, 5}, ram: map[int][]bool{
		0: {false, false, false, true, true, false}, 1: {true, false, true, false, false, false},
	}}
	var got [2][]int
	for range w.tasks {
		for node := range got {
			if i, ok := w.take(node, 0); ok {
				got[node] = append(got[node], i)
				w.received(i, node)
			}
		}
	}
	if want := [2][]int{{3, 4, 1}, {0, 2, 5}}; !slices.Equal(got[0], want[0]) || !slices.Equal(got[1], want[1]) {
		t.Errorf("the nodes gave %v, want %v", got, want)
	}
}
