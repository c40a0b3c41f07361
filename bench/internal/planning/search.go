// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package planning measures the search for a plan, and compares its result with other programs' rules.
//
// Only the command bench imports it.
package planning

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/cputime"
	"github.com/distorch/distorch/internal/testing/clusters"
	"github.com/distorch/distorch/placement"
)

const (
	placementHosts  = 64
	placementDraws  = 20 // clusters of a row
	outsideDraws    = 10
	manyHosts       = 1000
	manyHostClasses = 64
)

// objectives are those of one pipeline that search times are stated for.
func objectives() []placement.Objective {
	return []placement.Objective{
		{Kind: placement.ObjectiveLatency}, {Kind: placement.ObjectivePair}, {Kind: placement.ObjectiveBatch, Size: 4}, {Kind: placement.ObjectiveThroughput},
	}
}

func objectiveName(o placement.Objective) string {
	if o.Kind == placement.ObjectiveBatch {
		return fmt.Sprintf("batch=%d", o.Size)
	}
	return string(o.Kind)
}

// MeasureSearch measures the solver's CPU time on one thread, including garbage collection.
func MeasureSearch(ctx context.Context, _ *harness.Options, r *harness.Report) error {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	models, err := clusters.Models()
	if err != nil {
		return err
	}
	r.Note("CPU time of one search on one thread; %d clusters of %d hosts a row, in half of them no host can hold the model", placementDraws, placementHosts)
	for i, m := range models {
		for _, o := range objectives() {
			if err := searchRow(ctx, r, m, o, i >= 2); err != nil {
				return err
			}
		}
	}
	if err := manyRow(ctx, r, models[0]); err != nil {
		return err
	}
	if err := sharedRows(ctx, r, models); err != nil {
		return err
	}
	return outsideRows(ctx, r, models)
}

// search places and says how long it took; a cluster that the model does not fit is an error of the generator.
func search(ctx context.Context, p placement.Problem) (*placement.Plan, time.Duration, error) {
	if ctx.Err() != nil {
		return nil, 0, context.Cause(ctx)
	}
	before := cputime.Used()
	plan, err := placement.Place(p, placement.Options{SkipLosses: true})
	return plan, cputime.Used() - before, err
}

// drawn is the i-th cluster of a row: the mixes by turns, every second turn with no host that can hold the model.
func drawn(m clusters.Model, o placement.Objective, i int) placement.Problem {
	mixes := clusters.Mixes()
	turn := i / len(mixes)
	nodes := clusters.New(clusters.Options{Mix: mixes[i%len(mixes)], Hosts: placementHosts, Model: m.Model, NoSingle: (turn+i)%2 == 1, Seed: uint64(i)})
	return placement.Problem{Model: m.Model, Batches: m.Batches, Nodes: nodes, Objective: o, Constraints: placement.Constraints{MaxPipelines: 1}}
}

func searchRow(ctx context.Context, r *harness.Report, m clusters.Model, o placement.Objective, twoRuns bool) error {
	var times []time.Duration
	optimal := 0
	for i := range placementDraws {
		plan, took, err := search(ctx, drawn(m, o, i))
		if err != nil {
			return fmt.Errorf("%s, %s, cluster %d: %w", m.Name, objectiveName(o), i, err)
		}
		times = append(times, took)
		if plan.Certificate.Optimal {
			optimal++
		}
	}
	mid, worst := harness.Median(times), slices.Max(times)
	ok, want := worst <= 100*time.Millisecond, "worst ≤ 100 ms"
	if twoRuns {
		ok, want = mid <= 250*time.Millisecond && worst <= time.Second, "median ≤ 250 ms, worst ≤ 1 s"
	}
	r.Row(m.Name+", "+objectiveName(o), milliseconds(mid), harness.Verdict(want, ok), "worst %s; %d of %d proven optimal", milliseconds(worst), optimal, len(times))
	return nil
}

func milliseconds(d time.Duration) string {
	return fmt.Sprintf("%.1f ms", float64(d)/float64(time.Millisecond))
}

func manyRow(ctx context.Context, r *harness.Report, m clusters.Model) error {
	p := drawn(m, placement.Objective{}, 0)
	base := clusters.New(clusters.Options{Mix: clusters.MixEight, Hosts: manyHostClasses, Model: m.Model, NoSingle: true, Seed: 1})
	p.Nodes = clusters.Grow(base, manyHosts)
	_, took, err := search(ctx, p)
	if err != nil {
		return fmt.Errorf("%d hosts: %w", manyHosts, err)
	}
	r.Row(fmt.Sprintf("%s, %d hosts, latency", m.Name, manyHosts), milliseconds(took), harness.Verdict("≤ 1 s", took <= time.Second), "one search")
	return nil
}

// sharedRows are searches that may also have nodes share tokens.
func sharedRows(ctx context.Context, r *harness.Report, models []clusters.Model) error {
	r.Note("where nodes may share tokens: latency, hosts of up to %d kinds, half of the clusters with no host that can hold the model", manyHostClasses)
	for _, row := range []struct {
		hosts, draws int
		most         time.Duration
	}{{8, placementDraws, 100 * time.Millisecond}, {placementHosts, outsideDraws, time.Second}, {manyHosts, 2, 2 * time.Second}} {
		var times []time.Duration
		var gaps []float64
		for _, m := range models {
			for i := range row.draws {
				nodes := clusters.New(clusters.Options{Mix: clusters.Mixes()[i%3], Hosts: min(row.hosts, manyHostClasses), Model: m.Model, NoSingle: i%2 == 1, Seed: uint64(i)})
				p := placement.Problem{Model: m.Model, Nodes: clusters.Grow(nodes, row.hosts), Constraints: placement.Constraints{Split: placement.SplitAuto}}
				plan, took, err := search(ctx, p)
				if ok, err := fits(err); !ok {
					if err != nil {
						return fmt.Errorf("%s, %d hosts, cluster %d: %w", m.Name, row.hosts, i, err)
					}
					continue
				}
				times, gaps = append(times, took), append(gaps, plan.Certificate.Gap)
			}
		}
		worst := slices.Max(times)
		r.Row(fmt.Sprintf("with sequence parallelism, %d hosts", row.hosts), milliseconds(harness.Median(times)), harness.Verdict(fmt.Sprintf("worst ≤ %s", row.most), worst <= row.most),
			"worst %s; median gap %.2f %%", milliseconds(worst), 100*harness.Median(gaps))
	}
	return nil
}

// outsideRows are problems that the exact class does not cover.
func outsideRows(ctx context.Context, r *harness.Report, models []clusters.Model) error {
	r.Note("outside the exact class, %d unlike hosts, %d clusters a row; a gap is what the certificate leaves open", placementHosts, outsideDraws)
	kinds := []struct {
		name string
		add  func(p *placement.Problem, seed uint64)
	}{
		{"racks", func(p *placement.Problem, seed uint64) { p.Groups = clusters.Racks(p.Nodes, seed) }},
		{"measured pairs", func(p *placement.Problem, seed uint64) { p.Links = clusters.Links(p.Nodes, 0.25, seed) }},
	}
	for _, m := range models {
		for _, k := range kinds {
			var times []time.Duration
			var gaps []float64
			for i := range outsideDraws {
				p := drawn(m, placement.Objective{}, 2*i)
				p.Nodes = clusters.New(clusters.Options{Mix: clusters.Mixes()[i%3], Hosts: placementHosts, Model: m.Model, NoSingle: true, Seed: uint64(i)})
				clusters.Distinct(p.Nodes, uint64(i))
				k.add(&p, uint64(i))
				plan, took, err := search(ctx, p)
				if err != nil {
					return fmt.Errorf("%s, %s, cluster %d: %w", m.Name, k.name, i, err)
				}
				times, gaps = append(times, took), append(gaps, plan.Certificate.Gap)
			}
			mid, worst, gap := harness.Median(times), slices.Max(times), harness.Median(gaps)
			ok := worst <= 2*time.Second && gap <= 0.05
			r.Row(m.Name+", "+k.name, milliseconds(mid), harness.Verdict("worst ≤ 2 s, median gap ≤ 5 %", ok),
				"worst %s; median gap %.2f %%, worst gap %.2f %%", milliseconds(worst), 100*gap, 100*slices.Max(gaps))
		}
	}
	return nil
}

// fits tells a cluster that is too small from a fault.
func fits(err error) (bool, error) {
	if _, ok := errors.AsType[*placement.InfeasibleError](err); ok {
		return false, nil
	}
	return err == nil, err
}
