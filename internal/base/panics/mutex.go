// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package panics

import (
	"context"
	"regexp"
	"runtime/pprof"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

// A mutex is stuck if a goroutine waits for it in stuckSamples consecutive samples, which takes 30 s.
const (
	sampleInterval = 5 * time.Second
	stuckSamples   = 7
)

var mutexWaiter = regexp.MustCompile(`^goroutine (\d+) [^\[\n]*\[sync\.(?:RW)?Mutex\.`)

func dumpGoroutines() string {
	var dump strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&dump, 2) // a Builder accepts every write
	return dump.String()
}

// awaitStuckMutex returns the stack of a goroutine that waits for a stuck mutex, or "" when ctx ends. A panic
// between Lock and Unlock leaves a mutex locked. Go does not record its holder, so only a waiter reveals it.
func awaitStuckMutex(ctx context.Context, dump func() string) string {
	var previous map[string]int // consecutive samples, by goroutine id
	for backoff.Sleep(ctx, sampleInterval) {
		waiters := map[string]int{}
		for stack := range strings.SplitSeq(dump(), "\n\n") {
			if match := mutexWaiter.FindStringSubmatch(stack); match != nil {
				id := match[1]
				if waiters[id] = previous[id] + 1; waiters[id] == stuckSamples {
					return stack
				}
			}
		}
		previous = waiters
	}
	return ""
}
