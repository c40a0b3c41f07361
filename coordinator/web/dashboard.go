// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/live"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Dashboard is what the dashboard's routes and live objects need besides Config.Control.
// A field may be nil, and the objects that need it are then missing.
type Dashboard struct {
	Store *store.Store
	Page  Page
	// PeerActivities returns the JSON of each other coordinator's activities.
	PeerActivities func(context.Context) [][]byte
	Doctor         Doctor
	FileCache      pb.FileCacheServer
	// ReadLog returns the redacted log of a node.
	ReadLog func(context.Context, *pb.NodeRecord) (*pb.CollectResponse, error)
	// Coordinators lists the coordinators, and whether this one reaches them.
	Coordinators func(context.Context, *pb.ListCoordinatorsRequest) (*pb.ListCoordinatorsResponse, error)
}

// dashboardRoutes returns the routes that the page uses.
func (s *Server) dashboardRoutes() []route {
	all := s.accessRoutes()
	all = append(all, route{method: "GET", pattern: "/v1/watch", scope: coordinator.ScopeWatch, serve: s.watch})
	all = append(all, route{method: "GET", pattern: "/v1/deployments/{name}/trace", scope: coordinator.ScopeWatch, serve: s.trace})
	all = append(all, s.historyRoutes()...)
	all = append(all, s.whatIfRoutes()...)
	all = append(all, s.deploymentRoutes()...)
	all = append(all, s.machineRoutes()...)
	all = append(all, s.copyRoutes()...)
	return all
}

// liveSources returns the sources of the objects that GET /v1/watch streams.
func (s *Server) liveSources() []live.Source {
	var all []live.Source
	all = append(all, s.publishActivities, s.publishQueue, s.publishStreams)
	all = append(all, s.historySources()...)
	all = append(all, s.deploymentSources()...)
	all = append(all, s.machineSources()...)
	return all
}

// newHub returns a hub whose sources read the cluster with an operator's rights.
func (s *Server) newHub() *live.Hub {
	sources := s.liveSources()
	for i, source := range sources {
		sources[i] = func(ctx context.Context, publish live.Publish) { source(coordinator.AsOperator(ctx), publish) }
	}
	return live.NewHub(s.log, sources...)
}
