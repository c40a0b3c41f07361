// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/distorch/distorch/coordinator/internal/fileversion"
)

// Runs that nobody ends fill the stages' memory. New runs evict them, and concurrent ones take turns.
func TestFullStagesEvictRuns(t *testing.T) { synctest.Test(t, testFullStagesEvictRuns) }

func testFullStagesEvictRuns(t *testing.T) {
	for _, maxRuns := range []int{1, 3} {
		s, w := newStages(t)
		w.maxRuns = maxRuns
		ctx, cancel := context.WithTimeout(t.Context(), waitLimit)
		defer cancel()
		ask := func(run, step int) {
			answer, err := s.Ask(ctx, w.forward(s, fmt.Sprint("run ", run), uint32(step)))
			if err != nil || answer.Attempts != 1 {
				t.Errorf("memory for %d runs: run %d, step %d: %+v, %v", maxRuns, run, step, answer, err)
			}
		}
		for run := range 8 {
			ask(run, 0)
		}
		w.mu.Lock()
		begun := w.begun["b"]
		w.mu.Unlock()
		for run := 8 - maxRuns; run < 8; run++ {
			ask(run, 1)
		}
		w.mu.Lock()
		if w.begun["b"] != begun {
			t.Errorf("memory for %d runs: one of the most recently used was evicted", maxRuns)
		}
		w.mu.Unlock()
		var clients sync.WaitGroup
		for run := range 4 {
			clients.Go(func() {
				for step := range 5 {
					ask(run, 2+step)
				}
			})
		}
		clients.Wait()
	}
}

func TestPortraitFitsALandscape(t *testing.T) {
	synctest.Test(t, testPortraitFitsALandscape)
}

func testPortraitFitsALandscape(t *testing.T) {
	s, w := newStages(t)
	d, err := w.Deployment(t.Context(), "d")
	if err != nil {
		t.Fatal(err)
	}
	f := w.forward(s, "r", 0)
	f.Dims["width"], f.Dims["height"] = 32, 128
	if err := d.Admit(f.Dims); err != nil {
		t.Error(err)
	}
}

func TestRunKeepsToItsWeights(t *testing.T) { synctest.Test(t, testRunKeepsToItsWeights) }

func testRunKeepsToItsWeights(t *testing.T) {
	s, w := newStages(t)
	load := func(epoch uint64, hash string) {
		w.mu.Lock()
		w.now.Weights = fileversion.New([]string{"m"}, []fileversion.File{{Model: "m", Node: "a", Hash: hash}})
		w.mu.Unlock()
		w.place(planOf(epoch, "native/1/f32", "a", "b"), "")
	}
	for i, c := range []struct {
		hash    string
		run     string
		step    uint32
		refused bool
	}{
		{"old", "r", 0, false},
		{"old", "r", 1, false}, // a failover
		{"new", "r", 2, true},
		{"new", "r", 2, true},
		{"new", "other", 2, false},
		{"new", "r", 0, false}, // the next image under the same name
	} {
		epoch := uint64(i + 2)
		load(epoch, c.hash)
		answer, err := s.Ask(t.Context(), w.forward(s, c.run, c.step))
		for err == nil && answer.Plan.Epoch != epoch { // the former plan serves until the next is attached
			answer, err = s.Ask(t.Context(), w.forward(s, c.run, c.step))
		}
		if c.refused != (err != nil) || c.refused && !strings.Contains(err.Error(), "was replaced during this run") {
			t.Errorf("forward %d: %v", i, err)
		}
	}
}
