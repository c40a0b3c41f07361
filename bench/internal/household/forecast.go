// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package household

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// replicaTimes has the inputs of a forecast, in seconds.
type replicaTimes struct {
	diffusion, vae []float64 // the time that the coordinator expects for one forward, by agent
	busy           float64   // the time of all forwards so far on the first replicas
	comfyUI        float64   // the part of a round in which no forward runs, such as saving images
}

// householdForecast forecasts the time of a part's round, with the function that the verdict of
// `distorch plan` uses.
type householdForecast struct {
	diffusion, vae string // the deployments that the part uses; empty for none
	seconds        func(replicaTimes) float64
}

const fluxDeployment, vaeDeployment, wanDeployment = "bench-flux", "bench-vae-flux-vae", "bench-wan"

func batchForecast(rows int) householdForecast {
	return householdForecast{fluxDeployment, vaeDeployment, func(t replicaTimes) float64 {
		return t.comfyUI + householdSteps*workflow.QueueSeconds(t.diffusion, rows) + workflow.QueueSeconds(t.vae, rows)
	}}
}

func tilesForecast() householdForecast {
	return householdForecast{"", vaeDeployment, func(t replicaTimes) float64 {
		return t.comfyUI + workflow.QueueSeconds(t.vae, householdTiles)
	}}
}

func windowsForecast() householdForecast {
	return householdForecast{wanDeployment, "", func(t replicaTimes) float64 {
		return t.comfyUI + windowSteps*workflow.QueueSeconds(t.diffusion, householdWindows)
	}}
}

// AgentNames returns the names of the agents. The first is on ComfyUI's host.
func AgentNames() []string { return []string{"den", "attic"} }

// gainForecaster forecasts how many times as fast each warm round is with two agents as with one.
type gainForecaster struct {
	householdForecast
	one, two *Home
	busy     float64   // replicaTimes.busy of one agent before the latest round
	comfyUI  []float64 // replicaTimes.comfyui.Server of each warm round with one agent
	gains    []float64 // by warm round
}

// forecastRound forecasts the round that begins. last is the time of the previous round with one agent.
// No time of a round with two agents is an input.
func (g *gainForecaster) forecastRound(ctx context.Context, last time.Duration) error {
	one, err := g.readTimes(ctx, g.one, AgentNames()[:1])
	if err != nil {
		return err
	}
	two, err := g.readTimes(ctx, g.two, AgentNames())
	if err != nil {
		return err
	}
	if len(g.gains) > 0 { // the first round includes loading
		g.comfyUI = append(g.comfyUI, max(0, last.Seconds()-(one.busy-g.busy)))
		one.comfyUI, two.comfyUI = harness.Median(g.comfyUI), harness.Median(g.comfyUI)
	}
	g.busy, g.gains = one.busy, append(g.gains, g.seconds(one)/g.seconds(two))
	return nil
}

func (f householdForecast) readTimes(ctx context.Context, h *Home, agents []string) (replicaTimes, error) {
	diffusion, diffusionBusy, err := h.forwardSeconds(ctx, f.diffusion, agents)
	if err != nil {
		return replicaTimes{}, err
	}
	vae, vaeBusy, err := h.forwardSeconds(ctx, f.vae, agents)
	return replicaTimes{diffusion: diffusion, vae: vae, busy: diffusionBusy + vaeBusy}, err
}

// forwardSeconds returns the expected time of a deployment's forward on each agent, and the busy time of its first
// replica. An empty name has none. An agent without a replica gets the time of the first replica, so that a missing
// replica shows as an error of the forecast.
func (h *Home) forwardSeconds(ctx context.Context, deployment string, agents []string) (seconds []float64, busy float64, err error) {
	if deployment == "" {
		return nil, 0, nil
	}
	body, err := h.web.Call(ctx, http.MethodGet, "/v1/deployments/"+deployment+"/replicas", nil)
	if err != nil {
		return nil, 0, err
	}
	type replica struct {
		Nodes    []string
		Compute  float64 `json:"compute_seconds"`
		Transfer float64 `json:"transfer_seconds"`
		Measured float64 `json:"measured_seconds"`
		Busy     float64 `json:"busy_seconds"`
	}
	var answer struct{ Replicas []replica }
	if err := json.Unmarshal(body, &answer); err != nil || len(answer.Replicas) == 0 {
		return nil, 0, fmt.Errorf("deployment %s lists no replicas: %.200s", deployment, body)
	}
	for _, agent := range agents {
		r := answer.Replicas[max(0, slices.IndexFunc(answer.Replicas, func(r replica) bool { return slices.Contains(r.Nodes, agent) }))]
		seconds = append(seconds, cmp.Or(r.Measured, r.Compute+r.Transfer))
	}
	return seconds, answer.Replicas[0].Busy, nil
}
