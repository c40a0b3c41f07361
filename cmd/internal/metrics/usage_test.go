// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package metrics

import (
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/event"
)

func TestUsageHasBoundedLabels(t *testing.T) {
	m := New("test")
	m.Emit(event.PromptFinished{Client: "render", Outcome: event.OutcomeDone, Seconds: 10, WorkerSeconds: 4})
	for i := range maxClients + 9 {
		m.Emit(event.PromptFinished{Client: fmt.Sprint("10.0.0.", i), Outcome: event.OutcomeFailed, Seconds: -5}) // the clock was set back
	}
	m.add(func(s *sample) { m.usage.sampleWaiting(s, map[string]int{"render": 7, "late": 1, "later": 2}) })
	w := httptest.NewRecorder()
	m.Handler().ServeHTTP(w, httptest.NewRequest("GET", "/metrics", nil))
	for _, want := range []string{
		`distorch_client_prompts_total{client="render",outcome="done"} 1`,
		`distorch_client_prompts_total{client="others",outcome="failed"} 10`,
		`distorch_client_worker_seconds_total{client="render"} 4`,
		`distorch_client_waiting_seconds_total{client="render"} 6`,
		`distorch_client_prompts_waiting{client="render"} 7`,
		`distorch_client_prompts_waiting{client="others"} 3`,
	} {
		if !strings.Contains(w.Body.String(), want+"\n") {
			t.Errorf("missing: %s", want)
		}
	}
}
