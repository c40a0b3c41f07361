// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package event defines the cluster's typed events and the Sink that receives them.
//
// Any package may import it. A component takes a Sink in its Config and emits each event where it happens. The
// log, the metrics and `distorch events` all read the same events. Their JSON form is released: fields may be
// added, but never renamed.
package event

import "log/slog"

// Event is one thing that happened. Its fields are its JSON; times are in seconds.
type Event interface {
	// Kind names the type in JSON, logs and filters.
	Kind() string
	// Level is info for what a person watches, debug for what comes with every step,
	// warn for what somebody should look at.
	Level() slog.Level
	// Text says it in one line to a person.
	Text() string
}

// Sink takes events. It must not block, and is called from many goroutines.
type Sink func(Event)

// Emit hands an event on; a nil Sink drops it.
func (s Sink) Emit(e Event) {
	if s != nil {
		s(e)
	}
}
