// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
)

// routeHistory is the part of ComfyUI's history that names the routes, by prompt id.
type routeHistory map[string]routeEntry

type routeEntry struct {
	Prompt   [1]float64 // the prompt's number in the queue
	Distorch struct {
		Samplers map[string]struct{ Route, Engine string }
	}
}

// listRoutes returns the route of each prompt, in the queue's order.
func (h routeHistory) listRoutes() (routes []string) {
	byNumber := func(a, b routeEntry) int { return cmp.Compare(a.Prompt[0], b.Prompt[0]) }
	for _, entry := range slices.SortedFunc(maps.Values(h), byNumber) {
		var names []string
		for _, sampler := range entry.Distorch.Samplers {
			if sampler.Engine != "comfyui" {
				sampler.Route += " (agent)"
			}
			names = append(names, sampler.Route)
		}
		slices.Sort(names)
		routes = append(routes, cmp.Or(strings.Join(slices.Compact(names), "+"), "unknown"))
	}
	return routes
}

func sum(values []float64) (total float64) {
	for _, value := range values {
		total += value
	}
	return total
}

// findWorstRun returns the index of the highest ratio of a wait to its reference.
func findWorstRun(waits, references []float64) (worst int) {
	for i := range waits {
		if waits[i]/references[i] > waits[worst]/references[worst] {
			worst = i
		}
	}
	return worst
}

// mixedReport reports one scene of a script. Without baselines, it only prints each Run.
type mixedReport struct {
	*harness.Report
	scene              mixedScene
	runs               []scriptRun
	alone, alternative playedBaseline
}

func (r mixedReport) printHeader() {
	if r.alone.Waits == nil {
		return
	}
	if r.scene.alternative == nil {
		r.Note("ComfyUI alone was measured at %s", r.alone.MeasuredAt.Format(time.DateTime))
		r.Note("%-18s %6s %11s %9s  %s", "wait in s", "alone", "", "distorch", "routes")
		return
	}
	r.Note("ComfyUI alone was measured at %s, and the %s at %s",
		r.alone.MeasuredAt.Format(time.DateTime), r.scene.alternativeTitle, r.alternative.MeasuredAt.Format(time.DateTime))
	r.Note("%-18s %6s %11s %9s  %s", "wait in s", "alone", r.scene.alternativeTitle, "distorch", "routes")
}

func (r mixedReport) printRun(i int, result playedRun) {
	if r.alone.Waits == nil {
		r.Note("%-18s %6.1f s  %s%s", r.runs[i].title, result.seconds, strings.Join(result.routes, ", "), describeTraces(result.traces))
		return
	}
	alternative := ""
	if r.scene.alternative != nil {
		alternative = fmt.Sprintf("%.1f", r.alternative.Waits[i])
	}
	r.Note("%-18s %6.1f %11s %9.1f  %s%s", r.runs[i].title, r.alone.Waits[i], alternative, result.seconds,
		strings.Join(result.routes, ", "), describeTraces(result.traces))
}

// reportWaits reports the total wait and the worst Run. results has all Runs.
func (r mixedReport) reportWaits(results []playedRun) {
	if r.alone.Waits == nil {
		return
	}
	var waits []float64
	var agentSeconds, otherSeconds float64
	for _, result := range results {
		waits = append(waits, result.seconds)
		agentSeconds += result.agentSeconds
		otherSeconds += result.otherSeconds
	}
	s := r.scene
	total, alone, alternative := sum(waits), sum(r.alone.Waits), sum(r.alternative.Waits)
	if s.alternative != nil {
		target := harness.Target{Want: s.maxToAlternative, IsMax: true}
		r.Figure(s.title+": total wait ÷ the "+s.alternativeTitle+"'s", total/alternative, target,
			"alone %.1f s, %s %.1f s, distorch %.1f s; agents' GPU time %.1f s; other programs used %.2f cores",
			alone, s.alternativeTitle, alternative, total, agentSeconds, otherSeconds/total)
	}
	r.Row(s.title+": total wait ÷ ComfyUI alone", fmt.Sprintf("%.3f", total/alone), "",
		"%.1f s and %.1f s; each Run: %.1f", total, alone, waits)
	if last := len(waits) - 1; s.maxLastToAlone > 0 {
		r.Figure(s.title+": last Run ÷ ComfyUI alone", waits[last]/r.alone.Waits[last], harness.Target{Want: s.maxLastToAlone, IsMax: true},
			"%.1f s and %.1f s; %s", waits[last], r.alone.Waits[last], strings.Join(results[last].routes, ", "))
	}
	worst := findWorstRun(waits, r.alone.Waits)
	r.Ratio(s.title+": worst Run ÷ ComfyUI alone", waits[worst]/r.alone.Waits[worst],
		"%.1f s and %.1f s; %s: %s", waits[worst], r.alone.Waits[worst], r.runs[worst].title, strings.Join(results[worst].routes, ", "))
}

func (r mixedReport) reportRAM(peaks *peakRAM) {
	r.Row(r.scene.title+": peak RAM", fmt.Sprintf("%.1f GB", peaks.total/1e9), "", "%s", peaks.describe())
}
