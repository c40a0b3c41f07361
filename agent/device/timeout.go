// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"context"
	"errors"
	"sync/atomic"
	"time"
)

// maxHungCalls limits the threads and processes that repeated queries leave in a driver that hangs.
const maxHungCalls = 4

// killTimeout is how long a call may take to return after its context has ended. It exceeds the wait for a program's pipes.
const killTimeout = 3 * time.Second

// hungCalls counts the calls of callDriver that have been abandoned and have not returned yet.
var hungCalls atomic.Int32

var errNoAnswer = errors.New("the driver does not answer")

// callDriver returns the result of call, or errNoAnswer when ctx ends or maxHungCalls earlier calls still hang.
// A caller that hangs in the kernel's driver cannot be killed, so call runs in a goroutine that may be abandoned.
func callDriver[T any](ctx context.Context, call func() (T, error)) (none T, _ error) {
	if hungCalls.Load() >= maxHungCalls {
		return none, errNoAnswer
	}
	var result T
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		result, err = call()
	}()
	select {
	case <-done:
		return result, err
	case <-ctx.Done():
	}
	// A program that was killed has usually printed the GPUs before the one that hangs.
	select {
	case <-done:
		return result, err
	case <-time.After(killTimeout):
	}
	hungCalls.Add(1)
	go func() {
		<-done
		hungCalls.Add(-1)
	}()
	return none, errNoAnswer
}
