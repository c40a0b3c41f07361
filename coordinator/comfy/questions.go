// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/farm/queueview"
)

// unansweredAfter is the age at which an open question is reported.
const unansweredAfter = time.Minute

// question is a node pack's message after which its node has made no progress, such as an image chooser's offer.
// The node may wait for a request from the client's page.
type question struct {
	kind, worker string
	sent         time.Time
}

// noteQuestion updates a run's open questions with a message. A type that repeats while it is open is a periodic
// report, such as that of a resource monitor.
func (r *run) noteQuestion(m Message) {
	switch {
	case m.Worker != "" && r.node != "" && !r.isPeriodic[m.Type]:
		r.update(func() {
			count := len(r.questions)
			r.questions = slices.DeleteFunc(r.questions, func(q question) bool { return q.kind == m.Type })
			if r.isPeriodic[m.Type] = len(r.questions) < count; !r.isPeriodic[m.Type] {
				r.questions = append(r.questions, question{m.Type, m.Worker, time.Now()})
			}
		})
	case len(r.questions) > 0 && (m.Type == "executing" || m.Type == "progress"):
		r.update(func() { r.questions = nil })
	}
}

// lastQuestion returns the latest open question of a running prompt. driver.mu is held.
func (e *entry) lastQuestion() (q question, ok bool) {
	if e.run == nil || e.lease == nil || len(e.run.questions) == 0 {
		return q, false
	}
	return e.run.questions[len(e.run.questions)-1], true
}

// findAskingWorker returns the worker with the latest open question among a caller's prompts, or "".
func (d *driver) findAskingWorker(caller string) string {
	d.mu.Lock()
	defer d.mu.Unlock()
	var latest question
	for _, e := range d.queue.running {
		if q, ok := e.lastQuestion(); ok && e.owner == caller && q.sent.After(latest.sent) {
			latest = q
		}
	}
	return latest.worker
}

// questionTroubles returns a warning for each prompt that may hold its worker until a user answers. d.mu is held.
func (d *driver) questionTroubles() (troubles []queueview.Trouble) {
	for _, e := range d.queue.running {
		if q, ok := e.lastQuestion(); ok && time.Since(q.sent) >= unansweredAfter {
			troubles = append(troubles, queueview.Trouble{
				Level: "warning", Fix: "Answer it in ComfyUI's page, or cancel the prompt.", Command: "distorch comfy queue cancel " + e.id,
				What: fmt.Sprintf("Prompt %s holds worker %s, and may wait for an answer: node %.80q has made no progress since its message %.80q.", e.id, q.worker, e.node, q.kind),
			})
		}
	}
	return troubles
}
