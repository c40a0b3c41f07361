// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"cmp"
	"net/http"
	"slices"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/deployments"
	"github.com/distorch/distorch/coordinator/internal/machines"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// machineSummary is the part of a machine that a token without the scope watch may read.
type machineSummary struct {
	Name      string             `json:"name"`
	State     string             `json:"state"`
	Address   string             `json:"address"`
	Memories  []memorySummary    `json:"memories"`
	Condition string             `json:"condition,omitempty"`
	Problems  []machines.Finding `json:"problems,omitempty"`
}

type memorySummary struct {
	Name   string         `json:"name"`
	Total  uint64         `json:"total_bytes"`
	Free   uint64         `json:"free_bytes"`
	Owners []ownerSummary `json:"owners"`
}

type ownerSummary struct {
	Kind       string `json:"kind"`
	Label      string `json:"label"`
	Deployment string `json:"deployment,omitempty"`
	Bytes      uint64 `json:"bytes"`
}

// summary serves ComfyUI's sidebar.
func (s *Server) summary(w http.ResponseWriter, r *http.Request, _ Client) error {
	status, err := s.cfg.Control.Status(r.Context(), &pb.StatusRequest{})
	if err != nil {
		return err
	}
	all, err := s.machineViews(coordinator.AsOperator(r.Context()))
	if err != nil {
		return err
	}
	models := deployments.LoadedModels(status.GetDeployments())
	writeJSON(w, http.StatusOK, map[string]any{"machines": summariseMachines(all, models), "models": models})
	return nil
}

// nameDevice returns a device's model, followed by its name if the machine has several of that model.
func nameDevice(d machines.Device, all []machines.Device) string {
	isEqual := func(o machines.Device) bool { return o.Model == d.Model && o.Name != d.Name }
	if d.Model != "" && slices.ContainsFunc(all, isEqual) {
		return d.Model + " (" + d.Name + ")"
	}
	return cmp.Or(d.Model, d.Name)
}

// summariseMachines lists the memory of each GPU, and the RAM if it computes or holds a model.
func summariseMachines(all []machines.Machine, models []deployments.Model) []machineSummary {
	titles := map[string]string{}
	for _, m := range models {
		titles[m.Name] = m.Label
	}
	out := []machineSummary{}
	for _, m := range all {
		v := machineSummary{m.Name, m.State, m.Address, []memorySummary{}, m.Condition, m.Problems}
		for _, d := range m.Devices {
			if d.Memory != nil {
				v.Memories = append(v.Memories, summariseMemory(nameDevice(d, m.Devices), d.Memory, titles))
			}
		}
		if m.RAM != nil && (len(v.Memories) == 0 || holdsModel(m.RAM)) {
			v.Memories = append(v.Memories, summariseMemory("RAM", m.RAM, titles))
		}
		out = append(out, v)
	}
	return out
}

func holdsModel(m *machines.Memory) bool {
	for _, o := range m.Owners {
		if o.Name != "" {
			return true
		}
	}
	return false
}

func summariseMemory(name string, m *machines.Memory, titles map[string]string) memorySummary {
	labels := map[string]string{
		machines.OwnerLent: "Lent to ComfyUI", machines.OwnerOthers: "Other programs", machines.OwnerAgent: "distorch agent", machines.OwnerReserve: "Reserve",
	}
	v := memorySummary{name, m.Total, m.Free, []ownerSummary{}}
	for _, o := range m.Owners {
		label := cmp.Or(labels[o.Kind], titles[o.Name], o.Name, o.Kind)
		if o.HasChild {
			label = "ComfyUI jobs and other programs"
		}
		v.Owners = append(v.Owners, ownerSummary{o.Kind, label, o.Name, o.Bytes})
	}
	return v
}
