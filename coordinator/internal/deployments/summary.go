// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployments

import (
	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/view"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Model is the short description of a deployment that ComfyUI's sidebar shows.
type Model struct {
	Name      string `json:"name"`
	Title     string `json:"title"`
	StateText string `json:"state_text"`
	Text      string `json:"text"`
	IsCached  bool   `json:"cached"` // POST /v1/free unloads it
	Label     string `json:"label"`
}

// LoadedModels describes the deployments that hold memory or ask for it.
func LoadedModels(all []*pb.DeploymentStatus) []Model {
	models := []Model{}
	for _, d := range all {
		state := StateOf(d)
		if state == view.Evicted && d.GetCache().GetLocation() == view.Unloaded {
			continue
		}
		m := Model{d.GetSpec().GetName(), titleOf(d.GetSpec()), describeState(state, d), describeRole(d.GetSpec()), d.GetCache() != nil, labelOf(d.GetSpec())}
		if hasStages(d) {
			m.Text += " on " + listAnd(clusterstate.PlanNodes(d.GetPlan()), maxNamed)
		}
		if !m.IsCached {
			m.Text += ". Kept loaded by an operator."
		}
		models = append(models, m)
	}
	return models
}
