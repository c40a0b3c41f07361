// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"cmp"
	"context"
	"net/http"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/deployments"
	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/view"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func (s *Server) deploymentRoutes() []route {
	return []route{
		{method: "POST", pattern: "/v1/deployments/{name}/unload", scope: coordinator.ScopeOperate, serve: s.unload},
		{method: "POST", pattern: "/v1/deployments/{name}/replan", scope: coordinator.ScopeOperate, serve: s.replan},
		{method: "GET", pattern: "/v1/summary", scope: coordinator.ScopeRun, serve: s.summary},
	}
}

func (s *Server) deploymentSources() []live.Source {
	return []live.Source{deployments.NewPublisher(s.cfg.Control, s.log).Run}
}

// entryStatus returns the status of a deployment. For the second model of a pair it returns that of
// the first, with which the second is changed and removed.
func (s *Server) entryStatus(ctx context.Context, name string) (*pb.DeploymentStatus, error) {
	res, err := s.cfg.Control.Status(ctx, &pb.StatusRequest{}) // a request by name would search for a faster plan
	if err != nil {
		return nil, err
	}
	byName := map[string]*pb.DeploymentStatus{}
	for _, d := range res.GetDeployments() {
		byName[d.GetSpec().GetName()] = d
	}
	if d := cmp.Or(byName[byName[name].GetSpec().GetFirst()], byName[name]); d != nil {
		return d, nil
	}
	return nil, fail(CodeNotFound, "there is no deployment %.80q; `distorch deployments` lists the names", name)
}

// unload removes any deployment, as `distorch undeploy` does.
func (s *Server) unload(w http.ResponseWriter, r *http.Request, c Client) error {
	ctx := coordinator.AsOperator(r.Context())
	d, err := s.entryStatus(ctx, r.PathValue("name"))
	if err != nil {
		return err
	}
	name := d.GetSpec().GetName()
	if _, err := s.cfg.Control.Undeploy(ctx, &pb.UndeployRequest{Name: name}); err != nil {
		return err
	}
	s.log.Info("deployment unloaded from the dashboard", "deployment", name, "client", c.Name)
	writeJSON(w, http.StatusOK, map[string]string{"name": name})
	return nil
}

// replan plans a deployment again, as `distorch deploy --again` does. The running plan stays if no
// new one fits.
func (s *Server) replan(w http.ResponseWriter, r *http.Request, c Client) error {
	ctx := coordinator.AsOperator(r.Context())
	d, err := s.entryStatus(ctx, r.PathValue("name"))
	if err != nil {
		return err
	}
	spec := view.SpecForRedeploy(d)
	p, err := s.cfg.Control.Plan(ctx, &pb.PlanRequest{Spec: spec})
	if err != nil {
		return err
	}
	if why := cmp.Or(p.GetPlan().GetInfeasible(), p.GetSecond().GetPlan().GetInfeasible()); why != "" {
		return fail(CodeConflict, "deployment %s keeps its plan, because no new one fits: %s", spec.GetName(), why)
	}
	if _, err := s.cfg.Control.Deploy(ctx, &pb.DeployRequest{Spec: spec}); err != nil {
		return err
	}
	s.log.Info("deployment planned again from the dashboard", "deployment", spec.GetName(), "client", c.Name)
	writeJSON(w, http.StatusOK, map[string]string{"name": spec.GetName()})
	return nil
}
