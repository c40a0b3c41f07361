// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package metrics

import (
	"cmp"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/distorch/distorch/internal/event"
)

// maxClients is how many clients get their own label. Further ones share a label.
const maxClients = 100

// usage counts what each client of the ComfyUI API has used.
type usage struct {
	prompts, worker, waiting *prometheus.CounterVec

	mu      sync.Mutex
	clients map[string]bool // with a label
}

func newUsage() *usage {
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}
	return &usage{
		clients: map[string]bool{},
		prompts: counter("distorch_client_prompts_total", "Finished prompts of each client.", "client", "outcome"),
		worker:  counter("distorch_client_worker_seconds_total", "Time for which each client's finished prompts held a worker.", "client"),
		waiting: counter("distorch_client_waiting_seconds_total", "Time that each client's finished prompts spent in the queue.", "client"),
	}
}

func (u *usage) label(client string) string {
	u.mu.Lock()
	defer u.mu.Unlock()
	if !u.clients[client] && len(u.clients) >= maxClients {
		return otherNames
	}
	u.clients[client] = true
	return cmp.Or(client, otherNames)
}

func (u *usage) count(e event.PromptFinished) {
	client := u.label(e.Client)
	u.prompts.WithLabelValues(client, string(e.Outcome)).Inc()
	u.worker.WithLabelValues(client).Add(max(e.WorkerSeconds, 0))
	u.waiting.WithLabelValues(client).Add(max(e.Seconds-e.WorkerSeconds, 0)) // a counter panics if it falls
}

// sampleWaiting reports the number of waiting prompts, which is given by client.
func (u *usage) sampleWaiting(s *sample, byClient map[string]int) {
	byLabel := map[string]int{}
	for client, n := range byClient {
		byLabel[u.label(client)] += n
	}
	for label, n := range byLabel {
		s.gauge(described.clientWaiting, float64(n), label)
	}
}
