// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import "github.com/distorch/distorch/internal/backoff"

// ending chooses in how many chunks of their rows members end each block. With several the
// others have the first ones sooner, but small matrices take a little longer: that is worth
// it where members wait for each other. It is pure.
type ending struct {
	whole  bool // rows may have other bits in chunks: there is always one
	tokens int64
	many   bool
	tried  int     // forwards since the number changed
	one    float64 // seconds of the last forward with one chunk
	rest   int     // forwards until many are tried again
	again  int     // that rest after the next vain try
}

const (
	manyChunks = 4
	// waitsMuch is the part of a forward that members must wait for others to try many chunks.
	waitsMuch = 0.05
	// triesOf is in which forward many are held against one: in the first it prepares them.
	triesOf = 2
	// vain is for how many forwards a vain try is not repeated, twice as many each time.
	vain, mostVain = 16, 1 << 10
)

// chunks is the number for the next forward.
func (e *ending) chunks(tokens int64) int {
	if e.many && tokens == e.tokens {
		return manyChunks
	}
	return 1
}

// learn takes how long a forward took, and how much of it the first member waited.
func (e *ending) learn(tokens int64, chunks int, seconds, waited float64) {
	if tokens != e.tokens {
		*e = ending{whole: e.whole, tokens: tokens}
	}
	e.tried++
	switch {
	case chunks == 1:
		if e.one, e.rest = seconds, max(e.rest-1, 0); e.rest == 0 && !e.whole && waited > waitsMuch*seconds {
			e.many, e.tried = true, 0
		}
	case e.tried == triesOf && seconds >= e.one:
		e.again = backoff.Double(e.again, vain, mostVain)
		e.many, e.tried, e.rest = false, 0, e.again
	}
}
