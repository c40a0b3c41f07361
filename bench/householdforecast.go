// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"

	"github.com/distorch/distorch/internal/planner/workflow"
)

// replicaTimes has the coordinator's forecast of one forward on each agent, in seconds.
type replicaTimes struct{ diffusion, vae []float64 }

// householdForecast forecasts the time of a part's round, with the function that the verdict of
// `distorch plan` uses.
type householdForecast struct {
	diffusion, vae string // the deployments that the part uses; empty for none
	seconds        func(replicaTimes) float64
}

const fluxDeployment, vaeDeployment, wanDeployment = "bench-flux", "bench-vae-flux-vae", "bench-wan"

func queueForecast(prompts int) householdForecast {
	return householdForecast{fluxDeployment, vaeDeployment, func(t replicaTimes) float64 {
		samplings := make([]float64, len(t.diffusion))
		for i, forward := range t.diffusion {
			samplings[i] = householdSteps * forward
		}
		return workflow.QueueSeconds(samplings, t.vae[0], prompts, 0)
	}}
}

func batchForecast(rows int) householdForecast {
	return householdForecast{fluxDeployment, vaeDeployment, func(t replicaTimes) float64 {
		return householdSteps*workflow.QueueSeconds(t.diffusion, 0, rows, 0) + workflow.QueueSeconds(t.vae, 0, rows, 0)
	}}
}

func tilesForecast() householdForecast {
	return householdForecast{"", vaeDeployment, func(t replicaTimes) float64 { return workflow.QueueSeconds(t.vae, 0, householdTiles, 0) }}
}

func windowsForecast() householdForecast {
	return householdForecast{wanDeployment, "", func(t replicaTimes) float64 {
		return windowSteps * workflow.QueueSeconds(t.diffusion, 0, householdWindows, 0)
	}}
}

// householdAgents returns the names of the agents. The first is on ComfyUI's host.
func householdAgents() []string { return []string{"den", "attic"} }

// forecastGain returns how many times as fast a round is forecast to be on all agents as on the first.
// Both times come from one cluster, because the calibrations of two clusters differ.
func (h *household) forecastGain(ctx context.Context, f householdForecast) (gain float64, err error) {
	var all replicaTimes
	if all.diffusion, err = h.forwardSeconds(ctx, f.diffusion); err != nil {
		return 0, err
	}
	if all.vae, err = h.forwardSeconds(ctx, f.vae); err != nil {
		return 0, err
	}
	first := replicaTimes{all.diffusion[:min(1, len(all.diffusion))], all.vae[:min(1, len(all.vae))]}
	return f.seconds(first) / f.seconds(all), nil
}

// forwardSeconds returns the forecast of a deployment's forward on each agent, or nil for an empty name. An agent
// without a replica gets the time of the first replica, so that a missing replica shows as an error of the forecast.
func (h *household) forwardSeconds(ctx context.Context, deployment string) (seconds []float64, err error) {
	if deployment == "" {
		return nil, nil
	}
	body, err := h.web.Call(ctx, http.MethodGet, "/v1/deployments/"+deployment+"/replicas", nil)
	if err != nil {
		return nil, err
	}
	type replica struct {
		Nodes    []string
		Compute  float64 `json:"compute_seconds"`
		Transfer float64 `json:"transfer_seconds"`
	}
	var answer struct{ Replicas []replica }
	if err := json.Unmarshal(body, &answer); err != nil || len(answer.Replicas) == 0 {
		return nil, fmt.Errorf("deployment %s lists no replicas: %.200s", deployment, body)
	}
	for _, agent := range householdAgents() {
		r := answer.Replicas[max(0, slices.IndexFunc(answer.Replicas, func(r replica) bool { return slices.Contains(r.Nodes, agent) }))]
		seconds = append(seconds, r.Compute+r.Transfer)
	}
	return seconds, nil
}
