// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"slices"
	"time"
)

// hedgeDelay is how long a requested piece may be in flight before a second node is asked for it.
const hedgeDelay = time.Second

// maxLookahead limits the search for a piece that a node has in its page cache, when prefetching
// is unbounded.
const maxLookahead = 1024

// scheduler decides which node sends which piece next. It is pure.
type scheduler struct {
	tasks []task
	asked []int // pieces that readers wait for, oldest first
	ahead []int // pieces to prefetch, in order
	next  int   // of ahead: all in front were brought or are under way
	// window limits the prefetched pieces that no reader has asked for yet, and 0 means no limit.
	// unclaimed is their current number.
	window, unclaimed int
	ram               map[int][]bool // by node: whether it has a piece in its RAM; nil: not known
}

// task is one piece.
type task struct {
	by        []int // the nodes that are sending it
	since     time.Duration
	there     bool
	came      bool // once
	unclaimed bool
}

// ask records that a reader waits for a piece.
func (w *scheduler) ask(i int) {
	w.claim(i)
	if !w.tasks[i].there && !slices.Contains(w.asked, i) {
		w.asked = append(w.asked, i)
	}
}

// claim removes a piece from the prefetch window.
func (w *scheduler) claim(i int) {
	if w.tasks[i].unclaimed {
		w.tasks[i].unclaimed = false
		w.unclaimed--
	}
}

// take assigns a piece to a node. It returns false if there is none.
func (w *scheduler) take(node int, now time.Duration) (int, bool) {
	for _, i := range w.asked {
		if len(w.tasks[i].by) == 0 {
			return w.begin(i, node, now), true
		}
	}
	if i := w.choose(node); i >= 0 {
		w.tasks[i].unclaimed = true
		w.unclaimed++
		return w.begin(i, node, now), true
	}
	for _, i := range w.asked {
		if t := &w.tasks[i]; now-t.since > hedgeDelay && !slices.Contains(t.by, node) {
			return w.begin(i, node, now), true
		}
	}
	return 0, false
}

// choose returns a piece to prefetch, or -1. It prefers pieces in the node's page cache, then
// pieces in no other node's.
func (w *scheduler) choose(node int) int {
	look := maxLookahead
	if w.window > 0 {
		look = w.window - w.unclaimed
	}
	idle := func(i int) bool { return !w.tasks[i].there && !w.tasks[i].came && len(w.tasks[i].by) == 0 }
	for w.next < len(w.ahead) && !idle(w.ahead[w.next]) {
		w.next++
	}
	best, least := -1, 3
	for _, i := range w.ahead[w.next:] {
		if look <= 0 || least == 0 {
			break
		}
		if !idle(i) {
			continue
		}
		look--
		if cost := w.cost(node, i); cost < least {
			best, least = i, cost
		}
	}
	return best
}

// cost is 0 where a node has a piece in its RAM, 2 where another has.
func (w *scheduler) cost(node, i int) int {
	cost := 1
	for n, has := range w.ram {
		switch {
		case !has[i]:
		case n == node:
			return 0
		default:
			cost = 2
		}
	}
	return cost
}

func (w *scheduler) begin(i, node int, now time.Duration) int {
	w.tasks[i].by, w.tasks[i].since = append(w.tasks[i].by, node), now
	return i
}

// received records that a node has sent a piece. It returns false if another node was faster.
func (w *scheduler) received(i, node int) bool {
	t := &w.tasks[i]
	if t.there || !slices.Contains(t.by, node) && !slices.Contains(w.asked, i) {
		return false
	}
	t.there, t.came, t.by = true, true, nil
	w.asked = slices.DeleteFunc(w.asked, func(x int) bool { return x == i })
	return true
}

// failed records that a node did not send a piece.
func (w *scheduler) failed(i, node int) {
	t := &w.tasks[i]
	if t.by = slices.DeleteFunc(t.by, func(x int) bool { return x == node }); len(t.by) == 0 && !t.there {
		w.claim(i)
		w.next = 0
	}
}

// gone says that a piece is not there any more.
func (w *scheduler) gone(i int) {
	w.claim(i)
	w.tasks[i].there = false
}
