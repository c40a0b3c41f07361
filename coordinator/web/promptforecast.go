// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"net/http"

	"github.com/distorch/distorch/placement/planner/routes"
)

// promptForecaster is the part of Control that forecasts the routes of a prompt.
type promptForecaster interface {
	ForecastPrompt(ctx context.Context, r routes.Request) (*routes.Forecast, error)
}

// forecastPrompt does not share the queue of POST /v1/what-if, because a prompt waits for its answer.
func (s *Server) forecastPrompt(w http.ResponseWriter, r *http.Request, _ Client) error {
	var request routes.Request
	if err := s.readJSON(w, r, "a prompt", &request); err != nil {
		return err
	}
	forecast, err := s.cfg.Control.ForecastPrompt(r.Context(), request)
	if err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, forecast)
	return nil
}
