// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/endpoint"
)

// acquirer is the part of Control that lets clients share deployments.
type acquirer interface {
	CheckModel(ctx context.Context, name, since string) (coordinator.ModelCheck, error)
	Acquire(context.Context, coordinator.AcquireRequest) (string, error)
}

// fileChecker is the part of Control that checks a name in one kind of folder.
type fileChecker interface {
	CheckFile(ctx context.Context, folder, name, since string) (coordinator.ModelCheck, error)
}

// runRegistry is the part of Forwards that knows which runs are open.
type runRegistry interface {
	OpenRuns(deployments []string) []endpoint.OpenRun
	Begin(endpoint.OpenRun) error
}

const (
	// turnTimeout is how long a run that waits for a change keeps its turn without asking again.
	turnTimeout = 3 * time.Second
	// maxAlso bounds the further requests of one acquireBody.
	maxAlso = 256
)

// checkModel answers which weights a model's name means at this moment.
func (s *Server) checkModel(w http.ResponseWriter, r *http.Request, _ Client) error {
	control := s.cfg.Control
	var b struct {
		Version string `json:"version"`
	}
	if err := s.readJSON(w, r, "the version of an earlier answer", &b); err != nil {
		return err
	}
	var found coordinator.ModelCheck
	var err error
	if r.URL.Query().Has("folder") {
		found, err = control.CheckFile(r.Context(), r.URL.Query().Get("folder"), r.PathValue("model"), b.Version)
	} else {
		found, err = control.CheckModel(r.Context(), r.PathValue("model"), b.Version)
	}
	if err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, map[string]any{"id": found.ID, "version": found.Version, "changed": found.Changed, "warning": found.Warning})
	return nil
}

// acquireBody asks for a deployment that takes the request of a run.
type acquireBody struct {
	Name    string             `json:"name"` // of the deployment, if there is none to share
	Run     string             `json:"run"`
	Version string             `json:"version"`
	File    string             `json:"file"`
	Spec    specBody           `json:"spec"`
	Also    []map[string]int64 `json:"also"`
}

// acquire answers with a deployment that clients share. While it would have to change under
// another run, the answer is CodeBusy.
func (s *Server) acquire(w http.ResponseWriter, r *http.Request, c Client) error {
	control, runs := s.cfg.Control, s.cfg.Forwards
	var b acquireBody
	if err := s.readJSON(w, r, "a request for a deployment", &b); err != nil {
		return err
	}
	if len(b.Run) > maxRunID || len(b.Also) > maxAlso {
		return fail(CodeBadRequest, "run has %d characters and field also has %d requests; the limits are %d and %d", len(b.Run), len(b.Also), maxRunID, maxAlso)
	}
	spec, err := b.Spec.proto(b.Name)
	if err != nil {
		return err
	}
	for _, request := range b.Also {
		delete(request, inFlightWord)
	}
	recordings, err := s.readRecordings(c, b.Name, b.Spec.Recorded)
	if err != nil {
		return err
	}
	demand, err := readDemand(r.URL.Query())
	if err != nil {
		return err
	}
	loras, err := readRunLoRAs(r.URL.Query())
	if err != nil {
		return err
	}
	var entered []string
	name, err := control.Acquire(r.Context(), coordinator.AcquireRequest{
		Spec: spec, Demand: demand, Also: b.Also, Version: b.Version, File: b.File, Lock: &s.acquiring, Recordings: recordings,
		Enter: func(deployments []string, change bool) error {
			entered = deployments
			run := endpoint.OpenRun{Client: c.Name, Deployment: deployments[0], Name: b.Run}
			if err := s.turns.enter(run, runs.OpenRuns(deployments), change, time.Now()); err != nil || b.Run == "" {
				return err
			}
			return runs.Begin(run)
		},
	})
	if e, ok := errors.AsType[*Error](err); ok && e.Code == CodeBusy {
		e.Details = map[string]any{"seconds_left": s.runSecondsLeft(r.Context(), entered)}
	}
	if err != nil {
		return withFeasibility(err)
	}
	s.prepareLoRAs(r.Context(), name, loras)
	v, err := s.status(r, name, true)
	if err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, v)
	return nil
}

// changeTurns lets a deployment change only between runs. New runs queue behind a run that waits
// for a change, so that overlapping runs cannot starve it.
type changeTurns struct {
	mu      sync.Mutex
	waiting map[string]waitingRun // by deployment
}

type waitingRun struct {
	endpoint.OpenRun
	asked time.Time
}

// enter returns nil if a run may use its deployment now, or change it. open are the runs on it.
func (t *changeTurns) enter(run endpoint.OpenRun, open []endpoint.OpenRun, change bool, now time.Time) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	maps.DeleteFunc(t.waiting, func(_ string, w waitingRun) bool { return now.Sub(w.asked) > turnTimeout })
	isOwn := func(r endpoint.OpenRun) bool { return r.Client == run.Client && r.Name == run.Name }
	first, queued := t.waiting[run.Deployment]
	if queued && !isOwn(first.OpenRun) && !slices.ContainsFunc(open, isOwn) {
		return fail(CodeBusy, "waiting for client %s, which asked first for deployment %s with another size or file", first.Client, run.Deployment)
	}
	other := slices.IndexFunc(open, func(r endpoint.OpenRun) bool { return !isOwn(r) })
	if !change || other < 0 {
		if isOwn(first.OpenRun) {
			delete(t.waiting, run.Deployment)
		}
		return nil
	}
	if !queued || isOwn(first.OpenRun) {
		if t.waiting == nil {
			t.waiting = map[string]waitingRun{}
		}
		t.waiting[run.Deployment] = waitingRun{run, now}
	}
	return fail(CodeBusy, "waiting for the run of %s to end: deployment %s has to be placed again for this request", cmp.Or(open[other].Client, "an operator"), run.Deployment)
}

func noRoute(r *http.Request) error {
	err := fail(CodeNotFound, "there is no route %.10s %.80s; GET /v1/openapi.yaml lists them", r.Method, r.URL.Path)
	err.Details = map[string]any{"unknown_route": true}
	return err
}
