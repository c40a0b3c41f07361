// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"net/http"
	"strings"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/view"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func (s *Server) copyRoutes() []route {
	return []route{
		{method: "GET", pattern: "/v1/copies", scope: coordinator.ScopeWatch, serve: s.listCopies},
		{method: "DELETE", pattern: "/v1/machines/{name}/copies/{model}", scope: coordinator.ScopeOperate, serve: s.deleteCopy},
		{method: "GET", pattern: "/v1/nodes/{name}/copies", scope: coordinator.ScopeRun, serve: s.nodeCopies},
		{method: "POST", pattern: "/v1/nodes/{name}/copies", scope: coordinator.ScopeDeploy, serve: s.nodeCopies},
	}
}

// copyRequester is the part of Control that copies files before a deployment needs them.
type copyRequester interface {
	RequestCopies(ctx context.Context, node string, files []string) error
	ReadCopyProgress(ctx context.Context, node string) (coordinator.CopyProgress, error)
}

// nodeCopies responds with the progress of the copies to a node. A POST first requests further ones.
func (s *Server) nodeCopies(w http.ResponseWriter, r *http.Request, _ Client) error {
	control := s.cfg.Control
	if r.Method == http.MethodPost {
		var b struct {
			Files []string `json:"files"`
		}
		if err := s.readJSON(w, r, "the request for copies", &b); err != nil {
			return err
		}
		if err := control.RequestCopies(r.Context(), r.PathValue("name"), b.Files); err != nil {
			return err
		}
	}
	progress, err := control.ReadCopyProgress(r.Context(), r.PathValue("name"))
	if err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, progress)
	return nil
}

// listCopies responds with the cached copies of all machines.
func (s *Server) listCopies(w http.ResponseWriter, r *http.Request, _ Client) (err error) {
	var res *pb.ListCopiesResponse
	if cache := s.cfg.Dashboard.FileCache; cache != nil {
		if res, err = cache.List(coordinator.AsOperator(r.Context()), &pb.ListCopiesRequest{}); err != nil {
			return err
		}
	}
	writeJSON(w, http.StatusOK, map[string]any{"copies": view.CachedCopies(res.GetCopies()), "problems": append([]string{}, res.GetProblems()...)})
	return nil
}

// deleteCopy deletes one machine's cached copy of a model.
func (s *Server) deleteCopy(w http.ResponseWriter, r *http.Request, _ Client) error {
	cache := s.cfg.Dashboard.FileCache
	if cache == nil {
		return fail(CodeNotFound, "this endpoint does not manage cached copies; use `distorch models copies`")
	}
	res, err := cache.Delete(coordinator.AsOperator(r.Context()), &pb.DeleteCopiesRequest{Node: r.PathValue("name"), Model: r.PathValue("model")})
	if err != nil {
		return err
	}
	if len(res.GetProblems()) > 0 {
		return fail(CodeConflict, "%s", strings.Join(res.GetProblems(), "; "))
	}
	w.WriteHeader(http.StatusNoContent)
	return nil
}
