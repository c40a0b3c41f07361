// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import "github.com/distorch/distorch/coordinator"

// batchRoutes returns the routes of batches. The scope watch shows a batch's progress, but not its results.
func (s *Server) batchRoutes() []route {
	watch, operate := coordinator.ScopeWatch, coordinator.ScopeOperate
	return []route{
		{method: "POST", pattern: "/v1/batch-inputs", scope: coordinator.ScopeRun, serve: s.farm},
		{method: "POST", pattern: "/v1/batches", scope: coordinator.ScopeRun, serve: s.farm},
		s.ownerRoute("GET", "/v1/batches", watch),
		s.ownerRoute("GET", "/v1/batches/{id}", watch),
		s.ownerRoute("DELETE", "/v1/batches/{id}", operate),
		s.ownerRoute("POST", "/v1/batches/{id}/pause", operate),
		s.ownerRoute("POST", "/v1/batches/{id}/resume", operate),
		s.ownerRoute("POST", "/v1/batches/{id}/cancel", operate),
		s.ownerRoute("POST", "/v1/batches/{id}/retry", operate),
		s.ownerRoute("GET", "/v1/batches/{id}/results", operate),
		s.ownerRoute("GET", "/v1/batches/{id}/results/{index}/files/{file}", operate),
	}
}
