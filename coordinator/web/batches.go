// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import "github.com/distorch/distorch/coordinator"

// batchRoutes returns the routes of batches. The scope watch shows a batch's progress, but not its results.
func (s *Server) batchRoutes() []route {
	watch, operate := s.farmForOwnerOr(coordinator.ScopeWatch), s.farmForOwnerOr(coordinator.ScopeOperate)
	return []route{
		{method: "POST", pattern: "/v1/batch-inputs", scope: coordinator.ScopeRun, serve: s.farm},
		{method: "POST", pattern: "/v1/batches", scope: coordinator.ScopeRun, serve: s.farm},
		{method: "GET", pattern: "/v1/batches", serve: watch},
		{method: "GET", pattern: "/v1/batches/{id}", serve: watch},
		{method: "DELETE", pattern: "/v1/batches/{id}", serve: operate},
		{method: "POST", pattern: "/v1/batches/{id}/pause", serve: operate},
		{method: "POST", pattern: "/v1/batches/{id}/resume", serve: operate},
		{method: "POST", pattern: "/v1/batches/{id}/cancel", serve: operate},
		{method: "POST", pattern: "/v1/batches/{id}/retry", serve: operate},
		{method: "GET", pattern: "/v1/batches/{id}/results", serve: operate},
		{method: "GET", pattern: "/v1/batches/{id}/results/{index}/files/{file}", serve: operate},
	}
}
