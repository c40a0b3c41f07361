// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/coordinator/farm/queueview"
	"github.com/distorch/distorch/coordinator/farm/schedule"
)

// slowWriteDelay is how long a transaction may remain unconfirmed before the queue reports it.
const slowWriteDelay = 5 * time.Second

// ReportStall implements Sink.
func (r *run) ReportStall(err error) { r.e.setStall(err) }

// stall is a failure of storage that keeps prompts from starting or from ending. It is immutable.
type stall struct {
	code string // a reason of package queueview
	fix  string
	err  error
}

// newStall classifies an error of storage. It returns nil for nil.
func newStall(err error) *stall {
	switch _, isRecord := errors.AsType[recordError](err); {
	case err == nil:
		return nil
	case isRecord:
		return &stall{queueview.ReasonEtcdUnavailable, "Check that a majority of the coordinators is running, and that etcd has space.", err}
	case errors.Is(err, blobstore.ErrFull):
		return &stall{queueview.ReasonStorageFull, "Free space in the blob store. The queue then continues.", err}
	case errors.Is(err, blobstore.ErrUnreachable):
		return &stall{queueview.ReasonStorageUnreachable, "The queue continues when the blob store answers.", err}
	}
	return &stall{queueview.ReasonStorageError, "Check the blob store's permissions and its disk.", err}
}

func (e *entry) setStall(err error) { e.stall.Store(newStall(err)) }

func (s *stall) why() string { return fmt.Sprintf("It waits for storage: %v.", s.err) }

func (s *stall) trouble(prompts int) queueview.Trouble {
	t := queueview.Trouble{
		Level: "error", Code: s.code, Prompts: prompts, Fix: s.fix, What: fmt.Sprintf("%s cannot continue: %v.", countOf(prompts, "prompt"), s.err),
	}
	if s.code == queueview.ReasonEtcdUnavailable {
		t.Command = "distorch coordinators"
	}
	return t
}

// queueStall returns the failure that keeps every waiting prompt from starting, or nil. m.mu is held.
func (m *monitor) queueStall() *stall {
	if delay := m.writer.Delay(); delay > slowWriteDelay {
		return newStall(recordError{fmt.Errorf("etcd has not confirmed a write for %s", delay.Round(time.Second))})
	}
	if m.outage != nil && !errors.Is(m.outage, blobstore.ErrUnreachable) { // a timeout
		return newStall(fmt.Errorf("%w: %w", blobstore.ErrUnreachable, m.outage))
	}
	return newStall(m.outage)
}

// stallOf returns the failure that keeps a running prompt from ending, or nil. m.mu is held.
func (m *monitor) stallOf(e *entry) *stall {
	if s := m.queueStall(); s != nil {
		return s
	}
	return e.stall.Load()
}

// findTroubles returns the causes that keep prompts from running. m.mu is held.
func (m *monitor) findTroubles(f *forecast) []queueview.Trouble {
	troubles := m.stallTroubles(f)
	if m.paused {
		troubles = append(troubles, queueview.Trouble{
			Level: "warning", Code: queueview.ReasonQueuePaused, Prompts: m.queue.pending,
			What: "The queue is paused.", Fix: "Resume it to start the waiting prompts.", Command: "distorch comfy queue resume",
		})
	} else if n := f.reasons[schedule.ReasonPaused]; n > 0 && n == len(f.waiting) {
		troubles = append(troubles, queueview.Trouble{
			Level: "warning", Code: queueview.ReasonBatchPaused, Prompts: n,
			What: "Only prompts of paused batches wait.", Fix: "Resume or cancel the batches.", Command: "distorch comfy batches",
		})
	}
	if n := len(m.queue.unreadable); n > 0 {
		first := m.setAsideEntries()[0]
		troubles = append(troubles, queueview.Trouble{
			Level: "error", Code: queueview.ReasonUnreadable, Prompts: n,
			What: fmt.Sprintf("%s cannot start: %v.", countOf(n, "prompt"), m.queue.unreadable[first]),
			Fix:  "Check that blob in the store, or cancel the prompts.",
		})
	}
	stuck := map[string]int{}
	for demand, n := range f.unplaced {
		if problem := m.problemOf(demand, f); problem != "" {
			stuck[problem] += n
		}
	}
	for _, problem := range slices.Sorted(maps.Keys(stuck)) {
		what, _, _ := strings.Cut(problem, "; add one")
		troubles = append(troubles, queueview.Trouble{
			Level: "error", Code: queueview.ReasonNoWorker, Prompts: stuck[problem],
			What: fmt.Sprintf("%s cannot start: %s.", countOf(stuck[problem], "prompt"), what),
			Fix:  "Start or add a worker that can run them, or cancel them.", Command: "distorch comfy list",
		})
	}
	return troubles
}

// stallTroubles returns one trouble for each kind of storage failure. m.mu is held.
func (m *monitor) stallTroubles(f *forecast) []queueview.Trouble {
	troubles := []queueview.Trouble{}
	if s := m.queueStall(); s != nil {
		return append(troubles, s.trouble(m.queue.remaining()))
	}
	first, counts := map[string]*stall{}, map[string]int{}
	for _, e := range slices.Backward(m.queue.running) {
		if s := e.stall.Load(); s != nil {
			first[s.code] = s
			counts[s.code]++
		}
	}
	for demand, n := range f.unplaced {
		if f.stall != nil && m.problemOf(demand, f) == "" {
			counts[f.stall.code] += n
		}
	}
	if s := newStall(m.cfg.Backend.CheckSpace()); s != nil && m.queue.pending > 0 {
		first[s.code], counts[s.code] = s, max(counts[s.code], m.queue.pending)
	}
	for _, code := range slices.Sorted(maps.Keys(first)) {
		troubles = append(troubles, first[code].trouble(counts[code]))
	}
	return troubles
}

// describeTroubles returns the troubles of the queue and of its workers, at most maxTroubles of each
// kind. m.mu is held.
func (m *monitor) describeTroubles(workers []WorkerStatus, f *forecast) []queueview.Trouble {
	troubles := append(append(m.findTroubles(f), m.routes.troubles()...), m.questionTroubles()...)
	for _, w := range workers {
		if !w.Live && !w.Closing && w.Problem != "" {
			troubles = append(troubles, queueview.Trouble{
				Level: "warning", What: fmt.Sprintf("Worker %s does not answer: %s.", w.Name, w.Problem),
				Fix: "Start its ComfyUI, or remove the worker.", Command: "distorch comfy remove " + w.Name,
			})
		}
	}
	shown := map[string]int{}
	return slices.DeleteFunc(troubles, func(t queueview.Trouble) bool {
		shown[t.Code]++
		return shown[t.Code] > maxTroubles
	})
}

// Blockages returns one sentence with its fix for each cause that keeps prompts from running.
func (s *Server) Blockages() (sentences []string) {
	s.monitor.view(func(f *forecast) {
		for _, t := range s.monitor.findTroubles(f) {
			if t.Prompts > 0 && len(sentences) < maxTroubles {
				sentences = append(sentences, t.What+" "+t.Fix)
			}
		}
		for _, t := range s.questionTroubles() {
			if len(sentences) < maxTroubles {
				sentences = append(sentences, t.What+" "+t.Fix)
			}
		}
	})
	return sentences
}

// batchBlockage returns why prompts of a batch cannot advance, or "" if they only wait for their turn. m.mu must not be held.
func (m *monitor) batchBlockage(id string) (why string) {
	m.view(func(f *forecast) {
		if m.paused {
			why = "The queue is paused. `distorch comfy queue resume` continues it."
			return
		}
		e := f.blocked[id]
		if e == nil || !e.isPending() && !e.life.State().IsRunning() {
			return
		}
		switch p := m.describePrompt(e, f); {
		case p.Reason == queueview.ReasonNoWorker:
			why = p.Why + " The batch continues when a worker can run it; `distorch comfy list` shows the workers."
		case p.Reason == queueview.ReasonNew, p.Reason == queueview.ReasonBusy && f.absence == "":
		default:
			why = p.Why
		}
	})
	return why
}

// BlockedByReason returns the number of prompts that cannot advance, for each reason that the queue
// can report as a trouble.
func (s *Server) BlockedByReason() map[string]int {
	blocked := map[string]int{
		queueview.ReasonQueuePaused: 0, queueview.ReasonBatchPaused: 0, queueview.ReasonNoWorker: 0, queueview.ReasonUnreadable: 0,
		queueview.ReasonStorageFull: 0, queueview.ReasonStorageUnreachable: 0, queueview.ReasonStorageError: 0, queueview.ReasonEtcdUnavailable: 0,
	}
	s.monitor.view(func(f *forecast) {
		for _, t := range s.monitor.findTroubles(f) {
			blocked[t.Code] += t.Prompts
		}
	})
	return blocked
}
