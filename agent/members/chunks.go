// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

// chunkTuner chooses the number of chunks in which members finish each block. With several chunks
// the first rows are sent sooner, but small matrices are slower. That pays off when members wait
// for each other. It is pure.
type chunkTuner struct {
	whole   bool // always use one chunk, because the output depends on the number of rows
	tokens  int64
	many    bool
	tried   int     // forwards since the number changed
	one     float64 // seconds of the faster of the last two forwards with one chunk
	stalled float64 // seconds of the last forward with one chunk if the leader waited in it; otherwise 0
	rest    int     // forwards until many are tried again
	again   int     // the backoff after the next unsuccessful trial
}

const (
	manyChunks = 4
	// minWaitFraction is the part of a forward that the leader must spend waiting before it tries
	// several chunks.
	minWaitFraction = 0.05
	// trialForwards is the forward in which several chunks are compared with one. The first forward
	// compiles them.
	trialForwards = 2
	// minTrialBackoff and maxTrialBackoff bound the exponential backoff after an unsuccessful trial,
	// in forwards.
	minTrialBackoff, maxTrialBackoff = 16, 1 << 10
)

// exchangeLatency is the wait for each block that even a fast link has. More chunks cannot hide
// it, and they add messages.
const exchangeLatency = 500 * time.Microsecond

// avoidableWait returns the part of a forward's wait that several chunks might hide. That is at most
// the time of the transfers. Any further wait is for a slower member, which chunks would slow more.
func avoidableWait(waited, transfers time.Duration, blocks uint64) time.Duration {
	return max(min(waited, transfers)-time.Duration(blocks)*exchangeLatency, 0)
}

// chunks is the number for the next forward.
func (e *chunkTuner) chunks(tokens int64) int {
	if e.many && tokens == e.tokens {
		return manyChunks
	}
	return 1
}

// learn takes how long a forward took, and how much of it the first member waited.
func (e *chunkTuner) learn(tokens int64, chunks int, seconds, waited float64) {
	if tokens != e.tokens {
		*e = chunkTuner{whole: e.whole, tokens: tokens}
	}
	e.tried++
	switch {
	case chunks == 1:
		// One forward is not enough. The first one compiles, and any trial would beat it.
		before := e.stalled
		if e.stalled = 0; waited > minWaitFraction*seconds {
			e.stalled = seconds
		}
		if e.one, e.rest = min(before, e.stalled), max(e.rest-1, 0); e.rest == 0 && !e.whole && e.one > 0 {
			e.many, e.tried, e.stalled = true, 0, 0
		}
	case e.tried == trialForwards && seconds >= e.one:
		e.giveUp()
	}
}

// giveUp returns to one chunk until the next trial.
func (e *chunkTuner) giveUp() {
	e.again = backoff.Double(e.again, minTrialBackoff, maxTrialBackoff)
	e.many, e.tried, e.rest = false, 0, e.again
}
