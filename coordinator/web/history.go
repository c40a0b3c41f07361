// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"net/http"
	"time"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/history"
	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/internal/qualitystore"
)

// historyRoutes returns the routes of the views History and Quality.
func (s *Server) historyRoutes() []route {
	return []route{
		{method: "GET", pattern: "/v1/history", scope: coordinator.ScopeWatch, serve: s.fromRecorder(listHistory)},
		{method: "GET", pattern: "/v1/quality", scope: coordinator.ScopeWatch, serve: s.fromRecorder(listQuality)},
		{method: "POST", pattern: "/v1/quality", scope: coordinator.ScopeRun, serve: s.addRendering},
		{method: "GET", pattern: "/v1/quality/{id}", scope: coordinator.ScopeWatch, serve: s.fromRecorder(getQuality)},
	}
}

// recorder is the part of a Control that has the history and the quality reports.
type recorder interface {
	History() *history.Log
	QualityReports() qualitystore.Reports
}

// historySources returns the sources of the kinds history and quality.
func (s *Server) historySources() []live.Source {
	c := s.cfg.Control
	return []live.Source{c.History().Publish, c.QualityReports().Publish}
}

// fromRecorder returns a handler that responds with the JSON of read.
func (s *Server) fromRecorder(read func(recorder, *http.Request) (any, error)) func(http.ResponseWriter, *http.Request, Client) error {
	return func(w http.ResponseWriter, r *http.Request, _ Client) error {
		body, err := read(s.cfg.Control, r)
		if err == nil {
			writeJSON(w, http.StatusOK, body)
		}
		return err
	}
}

func listHistory(c recorder, r *http.Request) (any, error) {
	q, err := history.ParseQuery(r.URL.Query())
	if err != nil {
		return nil, fail(CodeBadRequest, "%v", err)
	}
	return c.History().Page(q, time.Now()), nil
}

func listQuality(c recorder, r *http.Request) (any, error) {
	reports, err := c.QualityReports().List(r.Context())
	return map[string]any{"reports": reports}, err
}

func getQuality(c recorder, r *http.Request) (any, error) {
	return c.QualityReports().Get(r.Context(), r.PathValue("id"))
}
