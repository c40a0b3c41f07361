// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json/jsontext"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/event"
)

// outcomes of jobs that are done.
var outcomes = map[string]event.Outcome{
	jobCompleted: event.OutcomeDone, jobFailed: event.OutcomeFailed, jobCancelled: event.OutcomeCancelled,
}

// tellFinished is told of a prompt that left the queue. d.mu is held.
func (d *driver) tellFinished(e *entry, worker, state, why string) {
	d.cfg.Events.Emit(event.PromptFinished{
		Prompt: e.id, Worker: worker, Outcome: outcomes[state], Seconds: time.Since(e.created).Seconds(),
		Queue: d.queue.remaining(), Why: strings.TrimSpace(why), Client: e.owner, WorkerSeconds: e.workerTime.Seconds(),
	})
}

// failureText is what an execution_error says went wrong.
func failureText(failure jsontext.Value) string {
	o, err := readObject(failure)
	if err != nil {
		return ""
	}
	message, _ := o.Get("exception_message")
	said, _ := asText(message)
	return said
}

// Asked says whether somebody wanted a worker without a prompt since the last call: the
// web page, or node classes while none are known.
func (s *Server) Asked() bool { return s.asked.Swap(false) }

// Waiting is how many prompts wait for a worker, and how many run.
func (s *Server) Waiting() (pending, running int) { return s.counts() }
