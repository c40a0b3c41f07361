// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"

	"github.com/distorch/distorch/internal/planner/workflow"
)

// replicaTimes has the coordinator's forecast of one forward on each replica, in seconds.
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

// forecast returns the forecast of a round on the household's current replicas, in seconds.
func (h *household) forecast(ctx context.Context, f householdForecast) (seconds float64, err error) {
	var times replicaTimes
	if times.diffusion, err = h.forwardSeconds(ctx, f.diffusion); err != nil {
		return 0, err
	}
	if times.vae, err = h.forwardSeconds(ctx, f.vae); err != nil {
		return 0, err
	}
	return f.seconds(times), nil
}

// forwardSeconds returns the forecast of a forward on each replica of a deployment, or nil for an empty name.
func (h *household) forwardSeconds(ctx context.Context, deployment string) (seconds []float64, err error) {
	if deployment == "" {
		return nil, nil
	}
	body, err := h.web.Call(ctx, http.MethodGet, "/v1/deployments/"+deployment+"/replicas", nil)
	if err != nil {
		return nil, err
	}
	var answer struct {
		Replicas []struct {
			Compute  float64 `json:"compute_seconds"`
			Transfer float64 `json:"transfer_seconds"`
		}
	}
	if err := json.Unmarshal(body, &answer); err != nil || len(answer.Replicas) == 0 {
		return nil, fmt.Errorf("deployment %s lists no replicas: %.200s", deployment, body)
	}
	for _, r := range answer.Replicas {
		seconds = append(seconds, r.Compute+r.Transfer)
	}
	return seconds, nil
}
