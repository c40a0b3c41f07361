// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"net/http"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/planning"
	"github.com/distorch/distorch/placement/planner/advisor"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// whatIfRoutes returns the routes of the Planner view, and the comparison of a file, which shares their limits.
func (s *Server) whatIfRoutes() []route {
	service := planning.New(s.cfg.Control)
	newRoute := func(method, pattern string, get func(http.ResponseWriter, *http.Request) (any, error)) route {
		return route{method: method, pattern: pattern, scope: coordinator.ScopeWatch, serve: func(w http.ResponseWriter, r *http.Request, _ Client) error {
			body, err := get(w, r)
			if err == nil {
				writeJSON(w, http.StatusOK, body)
			}
			return err
		}}
	}
	return []route{
		newRoute("POST", "/v1/what-if", func(w http.ResponseWriter, r *http.Request) (any, error) {
			n, err := length(r, "a question", advisor.MaxQuestionBytes)
			if err != nil {
				return nil, err
			}
			return service.Answer(coordinator.AsOperator(r.Context()), func() ([]byte, error) { return s.read(w, r, n) })
		}),
		newRoute("GET", "/v1/what-if/catalogue", func(http.ResponseWriter, *http.Request) (any, error) { return service.Catalogue() }),
		newRoute("GET", "/v1/what-if/cluster", func(_ http.ResponseWriter, r *http.Request) (any, error) {
			return service.Start(coordinator.AsOperator(r.Context()), r.URL.Query().Get("deployment"))
		}),
		{method: "GET", pattern: "/v1/files/comparison", scope: coordinator.ScopeRun, serve: s.withFiles(compareFile(service))},
	}
}

// compareFile returns the handler that forecasts a recorded model before any graph of it exists.
func compareFile(service *planning.Service) func(http.ResponseWriter, *http.Request, Client, fileCatalogue) error {
	return func(w http.ResponseWriter, r *http.Request, _ Client, files fileCatalogue) error {
		f, err := requestedFile(r, files)
		if err != nil {
			return err
		}
		h, err := files.FileHeader(r.Context(), f.ID)
		if err != nil {
			return err
		}
		var view struct {
			Comparison *workflow.Comparison `json:"comparison,omitempty"`
		}
		if view.Comparison, err = service.CompareFile(r.Context(), f.Name, h, r.URL.Query().Get("comfyui")); err == nil {
			writeJSON(w, http.StatusOK, view)
		}
		return err
	}
}
