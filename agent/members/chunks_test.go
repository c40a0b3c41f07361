// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"testing"
	"time"
)

// Members that wait for each other end their blocks in chunks, for as long as that helps.
func TestEnding(t *testing.T) {
	var e chunkTuner
	forwards := func(n int, seconds func(chunks int) float64, waited float64) (last int) {
		for range n {
			last = e.chunks(1000)
			e.learn(1000, last, seconds(last), waited)
		}
		return e.chunks(1000)
	}
	same := func(int) float64 { return 1 }
	if got := forwards(3, same, 0.01); got != 1 {
		t.Errorf("%d chunks where nobody waits", got)
	}
	if got := forwards(5, func(chunks int) float64 { return 2 - float64(chunks)/8 }, 0.5); got != manyChunks {
		t.Errorf("%d chunks where they save time", got)
	}
	if got := e.chunks(500); got != 1 {
		t.Errorf("%d chunks of another request", got)
	}
	e = chunkTuner{}
	tries := 0
	for range 200 {
		if forwards(1, same, 0.5) == manyChunks {
			tries++
		}
	}
	if tries == 0 || tries > 12 {
		t.Errorf("many chunks were taken for %d of 200 forwards in which they saved nothing", tries)
	}
}

func TestLatencyAloneTriesNoChunks(t *testing.T) {
	for waited, want := range map[time.Duration]int{2 * time.Millisecond: 1, 20 * time.Millisecond: manyChunks} {
		var e chunkTuner
		for range 2 {
			e.learn(20, 1, (waited + time.Millisecond).Seconds(), avoidableWait(waited, waited, 6).Seconds())
		}
		if got := e.chunks(20); got != want {
			t.Errorf("%d chunks after a wait of %v in six blocks, want %d", got, waited, want)
		}
	}
}

func TestWaitingForASlowerMemberTriesNoChunks(t *testing.T) {
	var e chunkTuner
	for range 2 {
		e.learn(20, 1, 1, avoidableWait(300*time.Millisecond, 20*time.Millisecond, 6).Seconds())
	}
	if got := e.chunks(20); got != 1 {
		t.Errorf("%d chunks although the link was almost idle", got)
	}
}

func TestSlowFirstForwardDoesNotChooseChunks(t *testing.T) {
	var e chunkTuner
	e.learn(1000, 1, 10, 5)
	for range 1 + trialForwards {
		chunks := e.chunks(1000)
		e.learn(1000, chunks, 1+float64(chunks)/10, 0.5)
	}
	if got := e.chunks(1000); got != 1 {
		t.Errorf("%d chunks, although they are slower than one", got)
	}
}
