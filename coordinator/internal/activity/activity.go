// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package activity records the progress of runs: the time of every step, the spans of the last
// step, and the cause of a slow step.
//
// The endpoint and the HTTPS server import it. It must not read a clock. Recording a forward only
// appends to slices, and timelines are built when they are read or a step is slow.
package activity

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/internal/timeline"
)

// farSlower is the ratio of a measured step to its forecast from which the forecast's gain is misleading.
const farSlower = 1.25

// Activity is the open run of a deployment, or else its last run.
type Activity struct {
	Deployment   string    `json:"deployment"`
	DeploymentID string    `json:"deployment_id"`
	Epoch        uint64    `json:"epoch"` // of the plan that computed the last step
	Run          string    `json:"run"`
	Label        string    `json:"label"`
	Running      bool      `json:"running"`
	Began        time.Time `json:"began"`
	Step         int       `json:"step"`  // number of finished steps
	Steps        int       `json:"steps"` // 0 if unknown
	Progress     string    `json:"progress"`
	// SecondsLeft counts from the end of the last step, and EndsAt is the same as an instant.
	SecondsLeft      float64            `json:"seconds_left,omitempty"`
	EndsAt           time.Time          `json:"ends_at,omitzero"`
	StepSeconds      float64            `json:"step_seconds"`     // median; 0 before the first step ends
	ForecastSeconds  float64            `json:"forecast_seconds"` // 0 if no forecast applies to the run
	Comparison       string             `json:"comparison"`
	Headline         string             `json:"headline,omitempty"` // replaces the deployment's if steps are far slower than forecast
	Times            []StepTime         `json:"times"`
	Timeline         *timeline.Timeline `json:"timeline,omitempty"`
	ForecastTimeline *timeline.Timeline `json:"forecast_timeline,omitempty"` // for the last step's number of forwards
	Last             *Summary           `json:"last,omitempty"`
}

// StepTime is the duration of one step.
type StepTime struct {
	Step    int     `json:"step"` // from 1
	Seconds float64 `json:"seconds"`
	Cause   string  `json:"cause,omitempty"` // set if the step was slow
}

// Summary describes a finished run.
type Summary struct {
	Label           string    `json:"label"`
	Steps           int       `json:"steps"`
	Seconds         float64   `json:"seconds"`      // from the first forward's start to the last one's end
	StepSeconds     float64   `json:"step_seconds"` // median
	ForwardsPerStep int       `json:"forwards_per_step"`
	ForecastSeconds float64   `json:"forecast_seconds"` // of a step; 0 if no forecast applies to the run
	Ended           time.Time `json:"ended"`
}

// Merge adds another coordinator's activities. A running run wins over a finished one, and
// otherwise the later run wins.
func Merge(into, from map[string]Activity) {
	for name, other := range from {
		own, ok := into[name]
		if !ok || other.Running && !own.Running || other.Running == own.Running && other.Began.After(own.Began) {
			own, other = other, own
		}
		if other.Last != nil && other.DeploymentID == own.DeploymentID && (own.Last == nil || other.Last.Ended.After(own.Last.Ended)) {
			own.Last = other.Last
		}
		into[name] = own
	}
}

// describe returns the run's activity without its timeline.
func (r *run) describe(now time.Time) Activity {
	a := Activity{
		Deployment: r.key.Deployment, DeploymentID: r.deploymentID, Run: r.key.Name, Label: r.label, Running: r.isRunning(now),
		Began: r.began.UTC(), Steps: r.steps, Times: append([]StepTime{}, r.times...),
	}
	if s := r.finished; s != nil {
		a.Step, a.Epoch, a.StepSeconds = s.number+1, s.plan().GetEpoch(), r.medianSeconds()
		a.ForecastSeconds = s.forecastSeconds()
		a.Comparison = compare(a.StepSeconds, a.ForecastSeconds)
		if len(r.times) > 1 { // the first step includes warm-up
			a.Headline = headlineIfSlow(a.StepSeconds, a.ForecastSeconds)
		}
		if left := a.Steps - a.Step; a.Running && left > 0 {
			if s.isPair {
				left = (left + 1) / 2
			}
			a.SecondsLeft = timeline.Round(float64(left) * (median(r.recent) + median(r.pauses)))
			a.EndsAt = s.ended.Add(time.Duration(a.SecondsLeft * float64(time.Second))).UTC().Round(time.Millisecond)
		}
	}
	a.Progress = progress(a.Running, a.Step, a.Steps)
	return a
}

// summarise describes a run that has finished at least one step.
func (r *run) summarise() *Summary {
	s := r.finished
	return &Summary{
		Label: r.label, Steps: r.count, Seconds: timeline.Round(s.ended.Sub(r.began).Seconds()), StepSeconds: r.medianSeconds(),
		ForwardsPerStep: len(s.answers), ForecastSeconds: s.forecastSeconds(), Ended: s.ended.UTC(),
	}
}

func (r *run) medianSeconds() float64 {
	all := make([]float64, len(r.times))
	for i, t := range r.times {
		all[i] = t.Seconds
	}
	return median(all)
}

// median returns the lower median, so that a slow first step does not count against a second one.
func median(values []float64) float64 {
	if len(values) == 0 {
		return 0
	}
	sorted := slices.Clone(values)
	slices.Sort(sorted)
	return sorted[(len(sorted)-1)/2]
}

func progress(running bool, done, steps int) string {
	switch {
	case running && steps > 0:
		return fmt.Sprintf("Step %d of %d", min(done+1, steps), steps)
	case running:
		return fmt.Sprintf("Step %d", done+1)
	case done < steps:
		return fmt.Sprintf("Stopped after %d of %d steps", done, steps)
	case done == 1:
		return "Finished 1 step"
	}
	return fmt.Sprintf("Finished %d steps", done)
}

// compare describes the measured time of a step against its forecast.
func compare(measured, forecast float64) string {
	if forecast <= 0 {
		return "no forecast for this size"
	}
	switch percent := math.Round(100 * (measured/forecast - 1)); {
	case percent >= 100:
		return fmt.Sprintf("%.1f times the forecast", measured/forecast)
	case percent > 0:
		return fmt.Sprintf("%.0f %% over the forecast", percent)
	case percent < 0:
		return fmt.Sprintf("%.0f %% under the forecast", -percent)
	}
	return "as forecast"
}

// headlineIfSlow returns a sentence about a measured step that is far slower than its forecast, or "".
func headlineIfSlow(measured, forecast float64) string {
	if forecast <= 0 || measured < farSlower*forecast {
		return ""
	}
	return fmt.Sprintf("A measured step takes %s, %s of %s.", FormatSeconds(measured), compare(measured, forecast), FormatSeconds(forecast))
}

// FormatSeconds rounds a time as the page does.
func FormatSeconds(seconds float64) string {
	switch {
	case seconds < 0.00995:
		return fmt.Sprintf("%.1f ms", 1000*seconds)
	case seconds < 0.9995:
		return fmt.Sprintf("%.0f ms", 1000*seconds)
	case seconds < 9.995:
		return fmt.Sprintf("%.2f s", seconds)
	}
	return fmt.Sprintf("%.1f s", seconds)
}
