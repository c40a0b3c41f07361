// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamplan

import (
	"cmp"
	"fmt"
	"maps"

	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
)

// Report is the answer of `distorch plan --stream`. Its JSON form is StreamForecast in coordinator/web/openapi.yaml.
type Report struct {
	Model       string  `json:"model"`
	Decoder     string  `json:"decoder"`
	DType       string  `json:"dtype"`
	Workload    string  `json:"workload"`
	Steps       int     `json:"steps"`
	PlaybackFPS float64 `json:"playback_fps"`
	Ordinary    *Plan   `json:"ordinary"`
	// StepPipeline has no standby. It is nil if it does not fit, and NoStepPipeline then gives the reason.
	StepPipeline   *Plan  `json:"step_pipeline,omitempty"`
	NoStepPipeline string `json:"no_step_pipeline,omitempty"`
}

// Compare plans a stream with the ordinary sampler and with the step pipeline. Steps of 0 select DefaultSteps,
// and the workload sets o.Frames.
func Compare(place Placer, workload map[string]int64, o Options) (*Report, error) {
	o.Frames = workload["frames"]
	if window := workload[causal.Window]; window < o.latentFrames() {
		return nil, fmt.Errorf("window is %d, and must hold a chunk; use at least %d latent frames", window, o.latentFrames())
	}
	workload = maps.Clone(workload)
	delete(workload, causal.Caches) // each part has its own number
	o.Steps, o.StepPipeline = cmp.Or(o.Steps, DefaultSteps), false
	ordinary, err := Place(place, o)
	if err != nil {
		return nil, err
	}
	m := ordinary.Samplers[0].placed.Problem.Model
	r := &Report{
		Model: m.Name, Decoder: ordinary.Decoder.placed.Problem.Model.Name, DType: string(m.ComputeDType), Workload: planner.FormatWorkload(workload),
		Steps: o.Steps, PlaybackFPS: PlaybackFPS, Ordinary: ordinary,
	}
	o.StepPipeline, o.Standby = true, false
	if r.StepPipeline, err = Place(place, o); err != nil {
		r.NoStepPipeline = err.Error()
	}
	return r, nil
}

// Verdict states the frame rate, whether that is real time, and the time to the first frame.
func (p *Plan) Verdict() string {
	speed := "slower than real time"
	if p.IsRealTime {
		speed = "real time"
	}
	rate := fmt.Sprintf("%.1f", p.FPS)
	if p.FPS < 1 {
		rate = fmt.Sprintf("%.2g", p.FPS)
	}
	return fmt.Sprintf("%s frames per second, which is %s (%d). The first frame takes %s.", rate, speed, PlaybackFPS, placement.Seconds(p.FirstFrameSeconds))
}
