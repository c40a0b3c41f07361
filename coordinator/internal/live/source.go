// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package live

import (
	"context"
	"time"
)

// Objects converts a typed map into the argument of Publish.
func Objects[T any](objects map[string]T) map[string]any {
	converted := make(map[string]any, len(objects))
	for id, object := range objects {
		converted[id] = object
	}
	return converted
}

// Follow calls update at once, and again whenever the channel from changed is closed or period has
// passed, until ctx ends. Calls are at least Interval apart. It takes each channel before it calls
// update, so it misses no change. changed may be nil, and a period of 0 means no periodic calls.
func Follow(ctx context.Context, changed func() <-chan struct{}, period time.Duration, update func()) {
	for ctx.Err() == nil {
		var next <-chan struct{}
		if changed != nil {
			next = changed()
		}
		update()
		var due <-chan time.Time
		if period > 0 {
			due = time.After(period)
		}
		sleep(ctx, Interval)
		select {
		case <-next:
		case <-due:
		case <-ctx.Done():
		}
	}
}

// Level is the severity of a Trouble.
type Level string

// Levels.
const (
	Warning Level = "warning"
	Error   Level = "error"
)

// Trouble is a problem that a view shows first, with its fix.
type Trouble struct {
	Level   Level  `json:"level"`
	What    string `json:"what"`
	Fix     string `json:"fix"`
	Command string `json:"command,omitempty"` // performs or begins the fix
	Href    string `json:"href,omitempty"`    // an address in the page, such as #/history
}
