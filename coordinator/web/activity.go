// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"encoding/json"
	"mime"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/activity"
	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/internal/timeline"
)

// Headers of a forward that describe its run.
const (
	headerSteps = "Distorch-Steps"
	headerLabel = "Distorch-Label"
)

// activityPeriod is how often the activities are read while no local run changes them.
const activityPeriod = 500 * time.Millisecond

// trackedForwards is the part of Forwards that records runs.
type trackedForwards interface {
	Activity() *activity.Tracker
	Deployment(ctx context.Context, name string) (endpoint.Deployment, error)
}

// readRunHeaders reads the run's number of steps, its label and its binding.
func (f *forwardRequest) readRunHeaders(h http.Header) (err error) {
	if text := h.Get(headerSteps); text != "" {
		n, err := strconv.ParseUint(text, 10, 32)
		if err != nil || n > maxStep {
			return fail(CodeBadRequest, "header %s %.40q: give a whole number of at most %d", headerSteps, text, maxStep)
		}
		f.steps = uint32(n)
	}
	if f.label, err = url.PathUnescape(h.Get(headerLabel)); err != nil {
		return fail(CodeBadRequest, "header %s %.40q: give percent-encoded UTF-8", headerLabel, h.Get(headerLabel))
	}
	from := h.Get(headerDeadlineFrom)
	if f.extendsDeadline = from == "progress"; !f.extendsDeadline && from != "" {
		return fail(CodeBadRequest, "header %s %.40q: give progress, or omit it", headerDeadlineFrom, from)
	}
	f.binding, err = readBinding(h)
	return err
}

// activities returns the activity of every existing deployment that has had a forward, at any
// coordinator. It omits the timeline of an earlier plan.
func (s *Server) activities(ctx context.Context) map[string]activity.Activity {
	forwards := s.cfg.Forwards
	all := forwards.Activity().Activities(time.Now())
	if read := s.cfg.Dashboard.PeerActivities; read != nil {
		for _, encoded := range read(ctx) {
			var theirs map[string]activity.Activity
			if json.Unmarshal(encoded, &theirs) == nil {
				activity.Merge(all, theirs)
			}
		}
	}
	for name, a := range all {
		switch d, err := forwards.Deployment(ctx, name); {
		case err != nil, a.DeploymentID != "" && d.Plan != nil && a.DeploymentID != d.Plan.DeploymentId:
			delete(all, name)
		case len(d.Plan.GetStages()) > 0 && d.Plan.Epoch != a.Epoch:
			a.Timeline, a.ForecastTimeline = nil, nil
			all[name] = a
		}
	}
	return all
}

// runSecondsLeft forecasts the time until the running samplings of deployments end. It is 0 if that is unknown.
func (s *Server) runSecondsLeft(ctx context.Context, deployments []string) (seconds float64) {
	all := s.activities(ctx)
	for _, name := range deployments {
		if a := all[name]; !a.EndsAt.IsZero() { // another coordinator's clock may differ
			seconds = max(seconds, min(a.SecondsLeft, time.Until(a.EndsAt).Seconds()))
		}
	}
	return seconds
}

// publishActivities is the source of the kind activity.
func (s *Server) publishActivities(ctx context.Context, publish live.Publish) {
	changed := s.cfg.Forwards.Activity().Changed
	live.Follow(ctx, changed, activityPeriod, func() { publish("activity", live.Objects(s.activities(ctx))) })
}

// trace serves a deployment's last step and its forecast as a Chrome trace.
func (s *Server) trace(w http.ResponseWriter, r *http.Request, _ Client) error {
	name := r.PathValue("name")
	d, err := s.cfg.Forwards.Deployment(r.Context(), name)
	if err != nil {
		return err
	}
	var trace timeline.Trace
	if a := s.activities(r.Context())[name]; a.Timeline != nil && a.ForecastTimeline != nil {
		trace.Add("measured: step "+strconv.Itoa(a.Step), *a.Timeline)
		trace.Add("forecast", *a.ForecastTimeline)
	} else if len(d.Plan.GetStages()) > 0 {
		trace.Add("forecast", activity.Forecast(d.Plan))
	}
	if len(trace.Events) == 0 {
		return fail(CodeNotFound, "deployment %s has neither a plan nor a measured step; run it first", name)
	}
	w.Header().Set("Content-Disposition", mime.FormatMediaType("attachment", map[string]string{"filename": name + ".trace.json"}))
	writeJSON(w, http.StatusOK, trace)
	return nil
}
