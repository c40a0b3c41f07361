// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package panics turns a panic in a request into that request's error, and ends the process if the panic may
// have damaged state that other requests share.
//
// Servers and the coordinator import it. It imports nothing of distorch except backoff.
package panics

import (
	"context"
	"fmt"
	"log/slog"
	"runtime/debug"
	"sync"
	"time"
)

const (
	// crashDelay lets the failed request's response leave before the process ends.
	crashDelay = 250 * time.Millisecond
	// repeatInterval is how long an equal panic is not logged again. Planning repeats at every change of state.
	repeatInterval = time.Minute
)

// Guard handles the recovered panics of one server. Call its methods from the deferred function, where the
// stack still shows the panic's origin.
type Guard struct {
	Log     *slog.Logger
	Process string // for messages, such as "the coordinator" or "node den"
	// Crash ends the process. If it is nil, an unrecovered panic does that.
	Crash func(error)

	watching sync.Once
	mu       sync.Mutex
	logged   map[string]bool // messages since loggedAt
	loggedAt time.Time
}

// damage is the value of a panic that has passed MarkDamage.
type damage struct{ value any }

func (d damage) Error() string { return fmt.Sprint(d.value) }

// MarkDamage is deferred by a function that changes shared state in several steps. A panic that passes it makes
// [Guard.Handle] end the process.
func MarkDamage() {
	if value := recover(); value != nil {
		panic(damage{value})
	}
}

// Report logs a panic of pure code, which holds no lock and shares no state, and returns the error for the user.
func (g *Guard) Report(task string, value any) error {
	err := fmt.Errorf("%s had an internal error in %s (%.300s); this is a bug in distorch: please report it with the file from `distorch doctor --bundle`",
		g.Process, task, fmt.Sprint(value))
	g.mu.Lock()
	defer g.mu.Unlock()
	if time.Since(g.loggedAt) > repeatInterval {
		g.logged, g.loggedAt = map[string]bool{}, time.Now()
	}
	if !g.logged[err.Error()] {
		g.logged[err.Error()] = true
		g.Log.Error("recovered from a panic", "error", err, "stack", string(debug.Stack()))
	}
	return err
}

// Handle is Report for a request's handler. It ends the process if the panic has passed MarkDamage, or if a mutex
// turns out to be stuck before ctx ends. ctx is the server's context, not the request's.
func (g *Guard) Handle(ctx context.Context, task string, value any) error {
	err := g.Report(task, value)
	if _, isDamaged := value.(damage); isDamaged {
		err = fmt.Errorf("%w; the process must restart, because its state may be damaged", err)
		time.AfterFunc(crashDelay, func() { g.crash(err) })
		return err
	}
	g.watching.Do(func() {
		go func() {
			if stack := awaitStuckMutex(ctx, dumpGoroutines); stack != "" {
				g.crash(fmt.Errorf("%w; the process must restart, because a lock was not released:\n%s", err, stack))
			}
		}()
	})
	return err
}

// crash skips the orderly shutdown, which could wait for a stuck lock or persist damaged state.
func (g *Guard) crash(err error) {
	if g.Crash == nil {
		panic(err)
	}
	g.Crash(err)
}
