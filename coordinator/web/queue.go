// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/farm/queueview"
	"github.com/distorch/distorch/coordinator/internal/live"
)

const (
	// queuePeriod is how often the dispatcher is asked for the queue while a page is open.
	queuePeriod = time.Second
	// queueTimeout limits each such request.
	queueTimeout = 5 * time.Second
)

// queueRoutes returns the routes for the queue and its prompts.
func (s *Server) queueRoutes() []route {
	watch, operate := coordinator.ScopeWatch, coordinator.ScopeOperate
	return []route{
		s.ownerRoute("GET", "/v1/queue", watch),
		{method: "POST", pattern: "/v1/queue/pause", scope: operate, serve: s.farm},
		{method: "POST", pattern: "/v1/queue/resume", scope: operate, serve: s.farm},
		s.ownerRoute("GET", "/v1/prompts", watch),
		s.ownerRoute("GET", "/v1/prompts/{id}", watch),
		s.ownerRoute("GET", "/v1/prompts/{id}/preview", watch),
		s.ownerRoute("POST", "/v1/prompts/{id}/cancel", operate),
	}
}

// ownerRoute returns a route of the dispatcher. A token with the scope forAll may use it for every client's
// prompts and batches. A token with the scope run may list all prompts, as ComfyUI's GET /queue does, and
// may otherwise use it only for its own.
func (s *Server) ownerRoute(method, pattern string, forAll coordinator.Scope) route {
	serve := func(w http.ResponseWriter, r *http.Request, c Client) error {
		onBehalf := Client{Name: c.Name}
		if slices.Contains(c.Scopes, forAll) {
			onBehalf.Scopes = []coordinator.Scope{coordinator.ScopeOperate}
		}
		return s.farm(w, r, onBehalf)
	}
	return route{method: method, pattern: pattern, scope: coordinator.ScopeRun, otherScope: forAll, serve: serve}
}

// publishQueue is the source of the kinds queue, worker, prompt and batch.
func (s *Server) publishQueue(ctx context.Context, publish live.Publish) {
	if s.cfg.Farm == nil {
		publishQueueObjects(publish, unavailableQueue(queueview.ErrOff), nil)
		return
	}
	publishQueueObjects(publish, queueview.Queue{}, nil)
	live.Follow(ctx, nil, queuePeriod, func() {
		var q queueview.Queue
		if err := s.askDispatcher(ctx, "/v1/queue", &q); err != nil {
			publishQueueObjects(publish, unavailableQueue(err), nil)
			return
		}
		var list struct{ Batches []json.RawMessage }
		if err := s.askDispatcher(ctx, "/v1/batches", &list); err != nil {
			q.Summary.Troubles = append(q.Summary.Troubles, queueview.Trouble{
				Level: string(live.Warning), What: "The batches cannot be listed: " + err.Error(), Fix: "Check the coordinator's log.",
			})
		}
		publishQueueObjects(publish, q, list.Batches)
	})
}

// unavailableQueue describes a queue that cannot be read because of err.
func unavailableQueue(err error) queueview.Queue {
	summary := queueview.Summary{Headline: "The queue is not available: " + err.Error(), Troubles: []queueview.Trouble{}, Shares: []queueview.Share{}}
	if errors.Is(err, queueview.ErrOff) {
		summary.Off, summary.Headline = true, "Each ComfyUI keeps its own queue. The coordinator's shared queue (`--comfy-listen`) is off."
	}
	return queueview.Queue{Summary: summary}
}

// publishQueueObjects publishes the queue's objects. It omits the summary of the zero Queue, so the
// page shows that the queue is loading while a slow dispatcher delays no other view.
func publishQueueObjects(publish live.Publish, q queueview.Queue, batches []json.RawMessage) {
	workers, prompts, batchByID := map[string]any{}, map[string]any{}, map[string]any{}
	for _, w := range q.Workers {
		workers[w.Name] = w
	}
	for _, p := range q.Next {
		prompts[p.ID] = p
	}
	for _, raw := range batches {
		var b struct{ ID string }
		if json.Unmarshal(raw, &b) == nil {
			batchByID[b.ID] = raw
		}
	}
	publish("worker", workers)
	publish("prompt", prompts)
	publish("batch", batchByID)
	if q.Summary.Headline != "" {
		publish("queue", map[string]any{"queue": q.Summary})
	}
}

// askDispatcher decodes the dispatcher's answer to an operator's GET.
func (s *Server) askDispatcher(ctx context.Context, path string, answer any) error {
	ctx, cancel := context.WithTimeout(ctx, queueTimeout)
	defer cancel()
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, path, http.NoBody)
	if err != nil {
		return err
	}
	w := &bufferedResponse{header: http.Header{}, status: http.StatusOK}
	if err := s.cfg.Farm.ServeFarm(w, r, "dashboard", true); err != nil {
		return err
	}
	if w.status == http.StatusOK {
		return json.Unmarshal(w.Bytes(), answer)
	}
	var failed struct{ Error Error }
	if json.Unmarshal(w.Bytes(), &failed) != nil {
		return fmt.Errorf("the dispatcher answered %d", w.status)
	}
	return errors.New(failed.Error.Message)
}

// bufferedResponse is an http.ResponseWriter that keeps the response in memory.
type bufferedResponse struct {
	bytes.Buffer
	header http.Header
	status int
}

func (w *bufferedResponse) Header() http.Header    { return w.header }
func (w *bufferedResponse) WriteHeader(status int) { w.status = status }
