// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package live

import (
	"context"
	"encoding/json"
	"log/slog"
	"math"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// scripted is a source that publishes what a test sends it.
type scripted struct {
	updates chan map[string]any
	running atomic.Int32
}

func (s *scripted) run(ctx context.Context, publish Publish) {
	s.running.Add(1)
	defer s.running.Add(-1)
	publish("machine", map[string]any{"den": 1, "attic": 1})
	for {
		select {
		case objects := <-s.updates:
			publish("machine", objects)
		case <-ctx.Done():
			return
		}
	}
}

func newScriptedHub(t *testing.T, more ...Source) (*Hub, *scripted) {
	source := &scripted{updates: make(chan map[string]any)}
	hub := NewHub(slog.New(slog.DiscardHandler), append(more, source.run)...)
	t.Cleanup(hub.Close)
	return hub, source
}

func requireJSON(t *testing.T, value any, want string) {
	t.Helper()
	got, err := json.Marshal(value)
	if err != nil || string(got) != want {
		t.Fatalf("got %s (%v), want %s", got, err, want)
	}
}

func TestReaderGetsOnlyChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hub, source := newScriptedHub(t)
		r := hub.Watch()
		defer r.Close()
		requireJSON(t, r.Snapshot(t.Context()), `{"machine":{"attic":1,"den":1}}`)
		source.updates <- map[string]any{"den": 1, "studio": 2, "broken": math.NaN()}
		requireJSON(t, r.Next(t.Context(), time.Minute), `{"objects":{"machine":{"studio":2}},"removed":{"machine":["attic"]}}`)
		source.updates <- map[string]any{"den": 1, "studio": 2}
		requireJSON(t, r.Next(t.Context(), time.Minute), `{"objects":{},"removed":{}}`)
	})
}

func TestFloodIsMergedAndStalledReaderDelaysNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hub, source := newScriptedHub(t)
		stalled, active := hub.Watch(), hub.Watch()
		defer stalled.Close()
		defer active.Close()
		stalled.Snapshot(t.Context())
		active.Snapshot(t.Context())
		go func() {
			for i := range 10_000 {
				source.updates <- map[string]any{"den": i + 2}
				time.Sleep(100 * time.Microsecond)
			}
		}()
		changes := 0
		for !active.Next(t.Context(), time.Minute).IsEmpty() {
			changes++
		}
		if changes < 4 || changes > 5 {
			t.Errorf("a second of updates gave %d changes, want 4 or 5", changes)
		}
		requireJSON(t, stalled.Next(t.Context(), time.Minute), `{"objects":{"machine":{"den":10001}},"removed":{"machine":["attic"]}}`)
	})
}

func TestSlowSourceArrivesInAChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hub, _ := newScriptedHub(t, func(_ context.Context, publish Publish) {
			time.Sleep(2 * firstStateTimeout)
			publish("link", nil)
		})
		r := hub.Watch("link")
		defer r.Close()
		requireJSON(t, r.Snapshot(t.Context()), `{}`)
		requireJSON(t, r.Next(t.Context(), time.Minute), `{"objects":{"link":{}},"removed":{}}`)
	})
}

func TestSourcesRunOnlyWhileWatched(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hub, source := newScriptedHub(t)
		requireRunning := func(after time.Duration, want int32) {
			t.Helper()
			time.Sleep(after)
			synctest.Wait()
			if got := source.running.Load(); got != want {
				t.Fatalf("%d sources run, want %d", got, want)
			}
		}
		requireRunning(time.Minute, 0)
		hub.Watch().Close()
		requireRunning(linger/2, 1)
		r := hub.Watch()
		requireRunning(2*linger, 1)
		r.Close()
		requireRunning(2*linger, 0)
		r = hub.Watch()
		defer r.Close()
		requireJSON(t, r.Snapshot(t.Context()), `{"machine":{"attic":1,"den":1}}`)
	})
}

func TestFollowUpdatesOnChangeAndPeriodically(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
		defer cancel()
		changed, begin := make(chan struct{}), time.Now()
		var at []float64
		Follow(ctx, func() <-chan struct{} { return changed }, 10*time.Second, func() {
			if at = append(at, time.Since(begin).Seconds()); len(at) == 1 {
				close(changed) // a change during an update must not be lost
				changed = make(chan struct{})
			}
		})
		requireJSON(t, at, `[0,0.25,10.25]`)
	})
}
