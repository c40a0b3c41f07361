// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"net/http"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// machineRegistry is the part of Control that records where clients run.
type machineRegistry interface {
	SetClientDevices(ctx context.Context, nodes, devices []string, comfyUI *pb.ClientComfyUI) error
}

// setClientMachine records the nodes on the client's machine. That is no setting of a deployment, so clients on
// different machines still share one.
func (s *Server) setClientMachine(w http.ResponseWriter, r *http.Request, _ Client) error {
	var b struct {
		Nodes   []string          `json:"nodes"`
		Devices []string          `json:"devices"`
		ComfyUI *pb.ClientComfyUI `json:"comfyui"`
	}
	if err := s.readJSON(w, r, "the client's machine", &b); err != nil {
		return err
	}
	if err := s.cfg.Control.SetClientDevices(r.Context(), b.Nodes, b.Devices, b.ComfyUI); err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, map[string][]string{"nodes": append([]string{}, b.Nodes...)})
	return nil
}
