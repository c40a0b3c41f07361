// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"net/http"

	"github.com/distorch/distorch/coordinator"
)

// modelCache is the part of Control that evicts and loads clients' deployments.
type modelCache interface {
	// Hold keeps a deployment loaded for a run. It waits for the run's turn unless it has begun.
	Hold(ctx context.Context, deployment, run string, begun bool) (release func(), err error)
	// EndRun releases what a client's run holds.
	EndRun(client, run string)
	Free(context.Context, coordinator.FreeRequest) (coordinator.FreeResult, error)
}

// deviceFreer is the part of Control that evicts the deployments of some devices.
type deviceFreer interface {
	FreeDevices(ctx context.Context, req coordinator.FreeRequest, devices []string) (coordinator.FreeResult, error)
}

// freeBody is the body of ComfyUI's POST /free, and the devices to free.
type freeBody struct {
	UnloadModels bool     `json:"unload_models"`
	FreeMemory   bool     `json:"free_memory"`
	Devices      []string `json:"devices"` // nil means all, and an empty list none
}

// free evicts the cache entries. Without a body it takes them off the GPUs.
func (s *Server) free(w http.ResponseWriter, r *http.Request, c Client) error {
	b := freeBody{UnloadModels: r.ContentLength == 0}
	if r.ContentLength != 0 {
		if err := s.readJSON(w, r, "the free request", &b); err != nil {
			return err
		}
	}
	res, err := s.freeEntries(r.Context(), b)
	if err != nil {
		return err
	}
	s.log.Info("a client freed memory", "client", c.Name, "freed", res.Freed, "deferred", res.Deferred)
	writeJSON(w, http.StatusOK, map[string][]string{"freed": append([]string{}, res.Freed...), "deferred": append([]string{}, res.Deferred...)})
	return nil
}

func (s *Server) freeEntries(ctx context.Context, b freeBody) (coordinator.FreeResult, error) {
	req := coordinator.FreeRequest{UnloadModels: b.UnloadModels, FreeMemory: b.FreeMemory}
	if b.Devices == nil {
		return s.cfg.Control.Free(ctx, req)
	}
	return s.cfg.Control.FreeDevices(ctx, req, b.Devices)
}
