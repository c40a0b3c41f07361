// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"net/http"
	"slices"
	"sync"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/internal/machines"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Finding is one result of a Doctor.
type Finding = machines.Finding

// Doctor runs the checks of `distorch doctor`.
type Doctor interface {
	// Check returns the findings that need no call to an agent.
	Check(ctx context.Context) ([]Finding, error)
	// Diagnose examines the named machines and the network between them and the others.
	Diagnose(ctx context.Context, names []string) ([]Finding, error)
}

// machineControl is the part of a coordinator that the routes of machines need.
type machineControl interface {
	machines.Control
	Cordon(context.Context, *pb.CordonRequest) (*pb.CordonResponse, error)
	RemoveNode(context.Context, *pb.RemoveNodeRequest) (*pb.RemoveNodeResponse, error)
}

func (s *Server) machineRoutes() []route {
	operate := coordinator.ScopeOperate
	return []route{
		{method: "POST", pattern: "/v1/machines/{name}/cordon", scope: operate, serve: s.cordon(false, false)},
		{method: "POST", pattern: "/v1/machines/{name}/drain", scope: operate, serve: s.cordon(true, false)},
		{method: "POST", pattern: "/v1/machines/{name}/uncordon", scope: operate, serve: s.cordon(false, true)},
		{method: "DELETE", pattern: "/v1/machines/{name}", scope: operate, serve: s.forgetMachine},
		{method: "POST", pattern: "/v1/doctor", scope: operate, serve: s.doctor(&sync.Mutex{})},
	}
}

// machineSources returns the source of the kinds cluster, machine and link, if there is one.
func (s *Server) machineSources() []live.Source {
	cfg := machines.Config{Control: s.cfg.Control, Coordinators: s.cfg.Dashboard.Coordinators}
	if doctor := s.cfg.Dashboard.Doctor; doctor != nil {
		cfg.Check = doctor.Check
	}
	return []live.Source{machines.Source(cfg)}
}

// readMachines returns the machines, sorted by name, and the input that they were built from.
func (s *Server) readMachines(ctx context.Context) ([]machines.Machine, machines.Input, error) {
	in, err := machines.Read(ctx, s.cfg.Control)
	if err != nil {
		return nil, in, err
	}
	return machines.Build(in).Machines, in, nil
}

// machineViews returns the machines once, sorted by name.
func (s *Server) machineViews(ctx context.Context) ([]machines.Machine, error) {
	all, _, err := s.readMachines(ctx)
	return all, err
}

// findMachine returns the machine with a name.
func findMachine(all []machines.Machine, name string) (machines.Machine, error) {
	i := slices.IndexFunc(all, func(m machines.Machine) bool { return m.Name == name })
	if i < 0 {
		return machines.Machine{}, fail(CodeNotFound, "there is no machine %.80q; `distorch nodes` lists them", name)
	}
	return all[i], nil
}

// remainingDeployment is a deployment that is still on a cordoned machine.
type remainingDeployment struct {
	Deployment string `json:"deployment"`
	Reason     string `json:"reason,omitempty"` // why it fits nowhere else
}

// cordon returns the handler that cordons, drains or uncordons a machine.
func (s *Server) cordon(drain, lift bool) func(http.ResponseWriter, *http.Request, Client) error {
	return func(w http.ResponseWriter, r *http.Request, c Client) error {
		res, err := s.cfg.Control.Cordon(coordinator.AsOperator(r.Context()), &pb.CordonRequest{Node: r.PathValue("name"), Drain: drain, Lift: lift})
		if err != nil {
			return err
		}
		s.log.Info("a client changed a cordon", "client", c.Name, "node", res.GetNode(), "cordoned", !lift, "drain", drain)
		remaining := []remainingDeployment{}
		for _, d := range res.GetStaying() {
			remaining = append(remaining, remainingDeployment{d.GetDeployment(), d.GetReason()})
		}
		writeJSON(w, http.StatusOK, map[string]any{"machine": res.GetNode(), "remaining": remaining})
		return nil
	}
}

// forgetMachine removes a missing machine. Removing a running one stays with the command line,
// because the machine then needs a new token.
func (s *Server) forgetMachine(w http.ResponseWriter, r *http.Request, c Client) error {
	ctx := coordinator.AsOperator(r.Context())
	all, err := s.machineViews(ctx)
	if err != nil {
		return err
	}
	m, err := findMachine(all, r.PathValue("name"))
	if err != nil {
		return err
	}
	if m.State != machines.Missing {
		return fail(CodeConflict, "machine %s is %s, and only a missing machine can be forgotten; stop its agent first, or run `distorch nodes remove %[1]s`", m.Name, m.State)
	}
	if _, err := s.cfg.Control.RemoveNode(ctx, &pb.RemoveNodeRequest{Name: m.Name}); err != nil {
		return err
	}
	s.log.Info("a client removed a missing node", "client", c.Name, "node", m.Name)
	w.WriteHeader(http.StatusNoContent)
	return nil
}

// doctor returns the handler that examines one machine or all. running admits one request at a time.
func (s *Server) doctor(running *sync.Mutex) func(http.ResponseWriter, *http.Request, Client) error {
	return func(w http.ResponseWriter, r *http.Request, _ Client) error {
		if s.cfg.Dashboard.Doctor == nil {
			return fail(CodeNotFound, "this endpoint does not examine machines; run `distorch doctor --cluster`")
		}
		if !running.TryLock() {
			return fail(CodeConflict, "another check is running; try again when it has ended")
		}
		defer running.Unlock()
		ctx := coordinator.AsOperator(r.Context())
		all, in, err := s.readMachines(ctx)
		if err != nil {
			return err
		}
		if name := r.URL.Query().Get("machine"); name != "" {
			m, err := findMachine(all, name)
			if err != nil {
				return err
			}
			all = []machines.Machine{m}
		}
		idle, skipped := machines.SelectIdle(in, all)
		findings, err := s.cfg.Dashboard.Doctor.Diagnose(ctx, idle)
		if err != nil {
			return err
		}
		writeJSON(w, http.StatusOK, machines.NewDiagnosis(findings, skipped))
		return nil
	}
}
