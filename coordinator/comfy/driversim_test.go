// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/event"
)

const simulatedWorkers = 2

// simulation sends random requests to the real server while its storage and its workers fail. It covers
// what the simulation of promptcore only models: the actions, the pins, the limits and the batches.
type simulation struct {
	*scriptedFarm
	random   *rand.Rand // of the clients and the faults
	accepted []string
	batches  []string // paths below /v1/batches

	// fakeBackend.mu guards these fields.
	workerRandom *rand.Rand
	isFaulty     bool
	isCancelled  map[string]bool // by prompt; the client has an acknowledgement
	ends         map[string]int
}

// run plays a worker.
func (s *simulation) run(ctx context.Context, p *Prompt, sink Sink, asked <-chan struct{}) (result error) {
	s.mu.Lock()
	duration := time.Duration(s.workerRandom.IntN(2000)) * time.Millisecond
	if s.isFaulty {
		result = []error{nil, nil, ErrWorkerLost, ErrWorkerLost, ErrNotStarted, &PromptError{Message: "a node fails"}}[s.workerRandom.IntN(6)]
	}
	s.mu.Unlock()
	s.deliver(ctx, p, sink)
	select {
	case <-time.After(duration):
		return result
	case <-asked:
		return ErrInterrupted
	case <-ctx.Done():
		return ctx.Err()
	}
}

// observe checks the events of the server.
func (s *simulation) observe(e event.Event) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch e := e.(type) {
	case event.PromptBegan:
		if s.isCancelled[e.Prompt] || s.ends[e.Prompt] > 0 {
			s.t.Errorf("%s began after its cancellation or its end", e.Prompt)
		}
	case event.PromptFinished:
		if s.ends[e.Prompt]++; s.ends[e.Prompt] > 1 {
			s.t.Errorf("%s ended twice", e.Prompt)
		}
	}
}

func pick[T any](random *rand.Rand, all ...T) T { return all[random.IntN(len(all))] }

// act sends one request, changes the faults or restarts the server.
func (s *simulation) act(step int) {
	name := fmt.Sprint("p", step)
	switch n := s.random.IntN(20); {
	case n < 6:
		if status, _ := s.call("POST", "/prompt", filePrompt(name)); status == http.StatusOK {
			s.accepted = append(s.accepted, name)
		}
	case n < 9 && len(s.accepted) > 0:
		id := pick(s.random, s.accepted[max(0, len(s.accepted)-3):]...)
		if status, _ := s.call("POST", "/api/jobs/"+id+"/cancel", ""); status == http.StatusOK {
			s.change(func() { s.isCancelled[id] = true })
		}
	case n == 9:
		s.call("POST", pick(s.random, "/interrupt", "/queue", "/history"), `{"clear":true}`)
	case n == 10:
		var created batch.Status
		if _, answer := s.call("POST", "/v1/batches", fileBatch(name)); json.Unmarshal([]byte(answer), &created) == nil && created.ID != "" {
			s.batches = append(s.batches, "/"+created.ID)
		}
	case n < 13 && len(s.batches) > 0:
		s.call("POST", "/v1/batches"+pick(s.random, s.batches...)+pick(s.random, "/pause", "/resume", "/cancel", "/retry"), "")
	case n < 15:
		fault := pick(s.random, errors.New("input/output error"), blobstore.ErrUnreachable, blobstore.ErrFull)
		s.faults.Store(pick(s.random, "commit", "commit", "put ", "get ", "get "+bodiesPrefix, "get batches/"), fault)
	case n < 18:
		s.faults.Clear()
	case n == 18:
		s.stop()
		s.countStoredEnds()
		s.restart()
	default:
		s.call("GET", pick(s.random, "/queue", "/history", "/v1/queue", "/v1/prompts"), "")
	}
}

// countStoredEnds counts the prompts whose server stopped between storing and reporting their end.
func (s *simulation) countStoredEnds() {
	_ = s.db.List(s.t.Context(), historyPrefix, func(key string, value []byte) error {
		var stored storedOutcome
		_, err := decodeRecord(historyPrefix, key, value, &stored)
		s.change(func() { s.ends[stored.ID] = max(s.ends[stored.ID], 1) })
		return err
	})
}

// checkEnd requires that every prompt has ended, and that nothing is left of any.
func (s *simulation) checkEnd() {
	t, d := s.t, s.server.driver
	for _, path := range s.batches {
		if status := s.batch("GET", path, ""); status.Waiting+status.Running > 0 {
			t.Errorf("a batch has not ended: %+v", status)
		}
	}
	for _, prefix := range []string{promptsPrefix, outputsPrefix} {
		_ = s.db.List(t.Context(), prefix, func(key string, value []byte) error {
			t.Errorf("the record %s is left: %s", key, value)
			return nil
		})
	}
	if err := d.bodyFolder.Sweep(t.Context(), func() error { return nil }); err != nil { // a failed sweep is repeated only after an hour
		t.Error(err)
	}
	_ = s.faultyStorage.List(t.Context(), bodiesPrefix, func(info blobstore.Info) error {
		t.Errorf("the blob %s is left", info.Key)
		return nil
	})
	d.mu.Lock()
	defer d.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, id := range s.accepted {
		if s.ends[id] != 1 {
			t.Errorf("%s ended %d times", id, s.ends[id])
		}
	}
	q := d.queue
	left := fmt.Sprint(simulatedWorkers-s.free, q.remaining(), q.reserved, q.bytes, q.recordBytes, len(q.byID), len(q.unreadable), len(d.withdrawing),
		len(d.demands.byKey), len(d.demands.pinned), d.demands.unloaded)
	if strings.Trim(left, "0 ") != "" {
		t.Errorf("leases, limits or pins are left: %s", left)
	}
}

func TestDriverSimulation(t *testing.T) {
	for seed := range uint64(25) {
		synctest.Test(t, func(t *testing.T) {
			s := &simulation{
				scriptedFarm: newScriptedFarm(t, simulatedWorkers), random: rand.New(rand.NewPCG(seed, 0)), workerRandom: rand.New(rand.NewPCG(seed, 1)),
				isFaulty: true, isCancelled: map[string]bool{}, ends: map[string]int{},
			}
			s.play, s.events = s.run, s.observe
			s.restart()
			for step := range 80 {
				s.act(step)
				time.Sleep(pick(s.random, 0, 0, 10*time.Millisecond, time.Second))
			}
			s.faults.Clear()
			s.change(func() { s.isFaulty = false })
			pass(time.Minute) // a batch may still pause itself
			for _, path := range s.batches {
				s.call("POST", "/v1/batches"+path+"/resume", "")
			}
			pass(time.Minute)
			s.checkEnd()
			if t.Failed() {
				t.Fatal("seed", seed)
			}
		})
	}
}
