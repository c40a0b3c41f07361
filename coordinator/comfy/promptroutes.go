// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"math"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/distorch/distorch/coordinator/comfy/internal/promptcore"
	"github.com/distorch/distorch/coordinator/farm/queueview"
)

// Sizes of a page of GET /v1/prompts.
const (
	defaultPromptPage = 100
	maxPromptPage     = 1000
)

// addPromptRoutes adds the routes for the queue and its prompts.
func (s *Server) addPromptRoutes(mux *http.ServeMux) {
	mux.HandleFunc("GET /v1/queue", func(w http.ResponseWriter, _ *http.Request) { farmJSON(w, http.StatusOK, s.monitor.describeQueue()) })
	mux.HandleFunc("POST /v1/queue/pause", s.switchQueue(true))
	mux.HandleFunc("POST /v1/queue/resume", s.switchQueue(false))
	mux.HandleFunc("GET /v1/queue/routes", func(w http.ResponseWriter, _ *http.Request) { farmJSON(w, http.StatusOK, s.routes.describe()) })
	mux.HandleFunc("POST /v1/queue/routes", s.changeRoutes)
	mux.HandleFunc("GET /v1/prompts", s.listPrompts)
	mux.HandleFunc("GET /v1/prompts/{id}", s.showPrompt)
	mux.HandleFunc("GET /v1/prompts/{id}/preview", s.showPreview)
	mux.HandleFunc("POST /v1/prompts/{id}/cancel", s.cancelPrompt)
}

func (s *Server) switchQueue(isPaused bool) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if !IsOperator(r.Context()) {
			farmError(w, http.StatusForbidden, "forbidden", "pausing and resuming the queue need the scope operate")
			return
		}
		if err := s.setPaused(isPaused); err != nil {
			farmError(w, http.StatusServiceUnavailable, "unavailable", "cannot record the queue's state: %v", err)
			return
		}
		s.monitor.forgetForecast()
		farmJSON(w, http.StatusOK, s.monitor.describeQueue().Summary)
	}
}

// promptFilter selects a page of prompts. An empty text matches every prompt.
type promptFilter struct {
	state, client, batch string
	offset, limit        int
}

func (f promptFilter) matches(e *entry, state string) bool {
	return (f.state == "" || f.state == state) && (f.client == "" || f.client == e.owner) && (f.batch == "" || f.batch == e.batch)
}

// listPrompts is GET /v1/prompts.
func (s *Server) listPrompts(w http.ResponseWriter, r *http.Request) {
	q := r.URL.Query()
	filter := promptFilter{state: q.Get("state"), client: q.Get("client"), batch: q.Get("batch")}
	if !slices.Contains([]string{"", queueview.Waiting, queueview.Running}, filter.state) {
		farmError(w, http.StatusBadRequest, "bad_request", "state %.40q: give waiting or running", filter.state)
		return
	}
	for _, p := range []struct {
		name             string
		into             *int
		preset, min, max int
	}{{"offset", &filter.offset, 0, 0, math.MaxInt32}, {"limit", &filter.limit, defaultPromptPage, 1, maxPromptPage}} {
		n, err := strconv.Atoi(cmp.Or(q.Get(p.name), strconv.Itoa(p.preset)))
		if err != nil || n < p.min || n > p.max {
			farmError(w, http.StatusBadRequest, "bad_request", "%s %.40q: give a whole number from %d to %d", p.name, q.Get(p.name), p.min, p.max)
			return
		}
		*p.into = n
	}
	farmJSON(w, http.StatusOK, s.monitor.pageOfPrompts(filter))
}

// pageOfPrompts lists the running prompts, the waiting ones of the latest forecast, and those that are set aside.
func (m *monitor) pageOfPrompts(filter promptFilter) queueview.Page {
	f := m.currentForecast()
	page := queueview.Page{Prompts: []queueview.Prompt{}}
	add := func(e *entry, state string) {
		if !filter.matches(e, state) {
			return
		}
		if page.Total >= filter.offset && len(page.Prompts) < filter.limit {
			page.Prompts = append(page.Prompts, m.describePrompt(e, f))
		}
		page.Total++
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, e := range m.queue.running {
		add(e, queueview.Running)
	}
	for i := range f.waiting {
		if e := entryOf(f.waiting[i].Prompt); e.life.State() == promptcore.Waiting {
			add(e, queueview.Waiting)
		}
	}
	for _, e := range m.setAsideEntries() {
		add(e, queueview.Waiting)
	}
	if next := filter.offset + len(page.Prompts); next < page.Total {
		page.Next = next
	}
	return page
}

// findPrompt describes a prompt of the queue or the history. It answers 404 if there is none.
func (s *Server) findPrompt(w http.ResponseWriter, r *http.Request) (queueview.Prompt, bool) {
	queued, _, done := s.lookUp(r.PathValue("id"))
	if _, err := s.history.load(r.Context(), done); err != nil && len(queued) == 0 { // a restored entry has no state until it is loaded
		farmError(w, http.StatusServiceUnavailable, "unavailable", "%v", err)
		return queueview.Prompt{}, false
	}
	p, ok := s.monitor.describeID(r.PathValue("id"))
	if !ok {
		farmError(w, http.StatusNotFound, "not_found", "prompt %.80q is neither in the queue nor in the history; `distorch comfy queue` lists the prompts", r.PathValue("id"))
	}
	return p, ok
}

func (m *monitor) describeID(id string) (queueview.Prompt, bool) {
	f := m.currentForecast()
	m.mu.Lock()
	defer m.mu.Unlock()
	if same := m.queue.byID[id]; len(same) > 0 {
		return m.describePrompt(same[0], f), true
	}
	done := m.history.at(id)
	if done == nil || done.item == nil { // the second means that its document is lost
		return queueview.Prompt{}, false
	}
	return queueview.Prompt{
		ID: id, State: string(outcomes[done.job.status]), Created: time.UnixMilli(done.job.created).UTC(), Why: failureText(done.job.failure),
	}, true
}

// showPrompt is GET /v1/prompts/{id}.
func (s *Server) showPrompt(w http.ResponseWriter, r *http.Request) {
	if p, ok := s.findPrompt(w, r); ok {
		farmJSON(w, http.StatusOK, p)
	}
}

// mayAccess reports whether the caller is an operator or sent every queued prompt with the request's
// id. Clients choose ids, so several prompts can have the same. It answers 403 if not.
func (s *Server) mayAccess(w http.ResponseWriter, r *http.Request, scope string) bool {
	queued, _, _ := s.lookUp(r.PathValue("id"))
	isForeign := slices.ContainsFunc(queued, func(e *entry) bool { return e.owner != Caller(r.Context()) })
	if isForeign && !IsOperator(r.Context()) {
		farmError(w, http.StatusForbidden, "forbidden", "prompt %.80q belongs to another client; use a token with the scope %s", r.PathValue("id"), scope)
		return false
	}
	return true
}

// latestPreview returns the last preview of a running prompt. Its content is nil if there is none.
func (m *monitor) latestPreview(id string) (latest previewImage) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, e := range m.queue.byID[id] {
		if e.active != nil {
			latest = e.active.preview
		}
	}
	return latest
}

// showPreview is GET /v1/prompts/{id}/preview.
func (s *Server) showPreview(w http.ResponseWriter, r *http.Request) {
	if !s.mayAccess(w, r, "watch") {
		return
	}
	latest := s.monitor.latestPreview(r.PathValue("id"))
	if latest.content == nil {
		w.WriteHeader(http.StatusNoContent) // This is no error, because a prompt may end at any time.
		return
	}
	w.Header().Set("Content-Type", latest.contentType)
	_, _ = w.Write(latest.content) // the client may have gone
}

// cancelPrompt is POST /v1/prompts/{id}/cancel. Cancelling a finished prompt changes nothing.
func (s *Server) cancelPrompt(w http.ResponseWriter, r *http.Request) {
	before, ok := s.findPrompt(w, r)
	if !ok || !s.mayAccess(w, r, "operate") {
		return
	}
	if _, err := s.cancel(before.ID); err != nil {
		farmError(w, http.StatusServiceUnavailable, "unavailable", "cannot cancel prompt %s: %v", before.ID, err)
		return
	}
	after, ok := s.monitor.describeID(before.ID)
	if !ok { // a prompt that never ran has no entry in the history
		after = queueview.Prompt{ID: before.ID, State: queueview.Cancelled, Client: before.Client, Batch: before.Batch, Created: before.Created}
	}
	farmJSON(w, http.StatusOK, after)
}
