// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/comfy/internal/promptcore"
	"github.com/distorch/distorch/coordinator/farm/queueview"
	"github.com/distorch/distorch/coordinator/farm/schedule"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// Limits of GET /v1/queue.
const (
	maxNextPrompts = 50
	maxShares      = 50
	maxTroubles    = 5 // of each kind
)

// describePrompt describes a waiting or running prompt. m.mu is held.
func (m *monitor) describePrompt(e *entry, f *forecast) queueview.Prompt {
	p := queueview.Prompt{ID: e.id, State: queueview.Running, Client: e.owner, Batch: e.batch, Created: e.created.UTC(), Attempts: e.life.Attempts()}
	p.Parameters = m.batches.describeParameters(e.batch, e.index)
	if !e.life.State().IsRunning() {
		m.describeWait(&p, e, f)
		return p
	}
	if a := e.active; a != nil {
		p.Worker, p.Started, p.Node = a.worker, a.started.UTC(), e.node
		p.Step, p.Steps, p.Previews = a.step, a.steps, a.previews
		p.Expected = cmp.Or(f.running[a], f.expectedWhileWaiting(e))
	}
	if s := m.stallOf(e); s != nil {
		p.Expected, p.Reason, p.Why = nil, s.code, s.why()
	}
	return p
}

// describeWait sets the position, the forecast and the reason of a waiting prompt. m.mu is held.
func (m *monitor) describeWait(p *queueview.Prompt, e *entry, f *forecast) {
	p.State = queueview.Waiting
	i, isForecast := f.index[e]
	if isForecast {
		p.Position = i + 1
	}
	switch {
	case m.paused:
		p.Reason, p.Why = queueview.ReasonQueuePaused, "The queue is paused."
	case m.queue.held[e.batch]:
		p.Reason, p.Why = queueview.ReasonBatchPaused, "Its batch is paused."
	case m.queue.unreadable[e] != nil:
		p.Reason, p.Why = queueview.ReasonUnreadable, fmt.Sprintf("Cannot %v.", m.queue.unreadable[e])
	case !isForecast || f.waiting[i].Reason == schedule.ReasonPaused:
		p.Reason, p.Why = queueview.ReasonNew, "The next forecast will include it."
	case f.waiting[i].Reason != schedule.ReasonNoWorker:
		estimate := f.waiting[i]
		p.Worker, p.Expected, p.Reason, p.Why = estimate.Worker, expectedOf(estimate), string(estimate.Reason), estimate.Explain()
	case m.problemOf(e.plan.Demand, f) != "":
		p.Reason, p.Why = queueview.ReasonNoWorker, asSentence(m.problemOf(e.plan.Demand, f))
	case f.stall != nil:
		p.Reason, p.Why = f.stall.code, f.stall.why()
	default:
		p.Reason, p.Why = queueview.ReasonBusy, "The workers that can run it are busy or starting."
	}
}

// problemOf returns why the prompts of a demand that a forecast could not place have no worker. It
// returns "" if they only wait for one that is busy, starting or stalled. m.mu is held.
func (m *monitor) problemOf(demand string, f *forecast) string {
	switch d := m.queue.demands[demand]; {
	case d == nil:
		return ""
	case d.problem != "":
		return d.problem
	case len(d.refused) > 0, m.cfg.Resting != nil, f.stall != nil:
		return ""
	}
	return cmp.Or(f.absence, "no worker with the required node classes and files answers")
}

// describeAbsence returns why no worker takes prompts, or "" if one does. The dispatcher finds the cause for a
// single demand only while a worker is free.
func describeAbsence(workers []WorkerStatus) string {
	var causes []string
	for _, w := range workers {
		switch {
		case !w.Live && w.Problem == "":
			causes = append(causes, "worker "+w.Name+" is connecting")
		case !w.Live:
			causes = append(causes, "worker "+w.Name+" does not answer")
		case w.Closing:
			causes = append(causes, "worker "+w.Name+" is paused or stopping")
		default:
			return ""
		}
	}
	slices.Sort(causes)
	return cmp.Or(plaintext.List(causes, maxTroubles), (&NoWorkerError{}).Error())
}

// asSentence capitalises an error's text, which begins with an ASCII word, and ends it with a full stop.
func asSentence(text string) string { return strings.ToUpper(text[:1]) + text[1:] + "." }

// describeQueue is the answer of GET /v1/queue.
func (m *monitor) describeQueue() queueview.Queue {
	f := m.currentForecast()
	workers := m.knownWorkers()
	slices.SortFunc(workers, func(a, b WorkerStatus) int { return strings.Compare(a.Name, b.Name) })
	m.mu.Lock()
	defer m.mu.Unlock()
	q := queueview.Queue{Time: time.Now().UTC(), Workers: m.describeWorkers(workers, f), Next: []queueview.Prompt{}}
	for i := 0; i < len(f.waiting) && len(q.Next) < maxNextPrompts; i++ {
		if e := entryOf(f.waiting[i].Prompt); e.life.State() == promptcore.Waiting {
			q.Next = append(q.Next, m.describePrompt(e, f))
		}
	}
	aside := m.setAsideEntries()
	for _, e := range aside[:min(len(aside), maxNextPrompts-len(q.Next))] {
		q.Next = append(q.Next, m.describePrompt(e, f))
	}
	q.Summary = queueview.Summary{
		Available: true, Paused: m.paused, Order: m.cfg.Order, Waiting: m.queue.pending, Running: len(m.queue.running),
		Shares: m.describeShares(f), Troubles: m.describeTroubles(workers, f),
	}
	if m.queue.remaining() > 0 {
		q.Summary.Expected = f.last
	}
	q.Summary.Headline = headlineOf(q)
	return q
}

// setAsideEntries returns the waiting entries that no forecast includes, by number. m.mu is held.
func (m *monitor) setAsideEntries() []*entry {
	return slices.SortedFunc(maps.Keys(m.queue.unreadable), before)
}

// describeWorkers requires m.mu.
func (m *monitor) describeWorkers(workers []WorkerStatus, f *forecast) []queueview.Worker {
	running := m.runningByWorker(workers)
	views := make([]queueview.Worker, len(workers))
	for i, w := range workers {
		v := queueview.Worker{Name: w.Name, State: queueview.WorkerIdle, Device: w.Device, Foreign: w.Foreign, Models: w.Models}
		switch {
		case !w.Live:
			v = queueview.Worker{Name: w.Name, State: queueview.WorkerMissing, Device: w.Device, Problem: w.Problem}
		case w.Leased:
			v.State = queueview.WorkerRunning
		case w.Closing:
			v.State = queueview.WorkerClosing
		case w.Foreign > 0:
			v.State = queueview.WorkerForeign
		}
		if e := running[w.Name]; e != nil {
			p := m.describePrompt(e, f)
			v.Prompt = &p
		}
		views[i] = v
	}
	return views
}

// describeShares returns the clients with the most prompts. m.mu is held.
func (m *monitor) describeShares(f *forecast) []queueview.Share {
	running, clients := map[string]int{}, maps.Clone(m.queue.pendingByClient)
	for _, e := range m.queue.running {
		running[e.owner]++
		clients[e.owner]++
	}
	shares := make([]queueview.Share, 0, len(clients))
	for client := range clients {
		shares = append(shares, queueview.Share{
			Client: client, Weight: cmp.Or(m.cfg.Weights[client], 1), Waiting: m.queue.pendingByClient[client], Running: running[client],
			Share: float64(running[client]) / float64(max(len(m.queue.running), 1)), Expected: f.clients[client],
		})
	}
	slices.SortFunc(shares, func(a, b queueview.Share) int {
		return cmp.Or(cmp.Compare(clients[b.Client], clients[a.Client]), strings.Compare(a.Client, b.Client))
	})
	return shares[:min(len(shares), maxShares)]
}

func countOf(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

func headlineOf(q queueview.Queue) string {
	live := 0
	for _, w := range q.Workers {
		if w.State != queueview.WorkerMissing {
			live++
		}
	}
	s := q.Summary
	counts := fmt.Sprintf("%s running and %d waiting on %s", countOf(s.Running, "prompt"), s.Waiting, countOf(live, "worker"))
	switch {
	case s.Paused:
		return "The queue is paused, with " + counts + "."
	case s.Running+s.Waiting == 0 && len(q.Workers) == 0:
		return "The queue is empty, and it has no workers. Add one with `distorch comfy add URL`."
	case s.Running+s.Waiting == 0:
		return "The queue is empty, with " + countOf(live, "worker") + " connected."
	case s.Expected == nil:
		return counts + "."
	}
	return counts + ". The last is expected to end in " + approximately(s.Expected.End.Sub(q.Time)) + "."
}

// approximately formats a duration with no more precision than a forecast has.
func approximately(d time.Duration) string {
	switch {
	case d < 100*time.Second:
		return fmt.Sprintf("%.0f s", max(d.Seconds(), 1))
	case d < 100*time.Minute:
		return fmt.Sprintf("%.0f min", d.Minutes())
	}
	return fmt.Sprintf("%.1f h", d.Hours())
}

// WaitingByClient returns the number of waiting prompts of each client that has some.
func (s *Server) WaitingByClient() map[string]int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.queue.pendingByClient)
}
