// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"maps"
	"slices"

	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/streamplan"
)

// StreamRequest describes a stream. Both specs have complete workloads, except for the number of caches.
type StreamRequest struct {
	Model, Decoder        Spec
	Steps                 int
	StepPipeline, Standby bool
	Keep                  []string // ids of the nodes on which the first sampler stays if it fits
}

func (r StreamRequest) options() streamplan.Options {
	return streamplan.Options{Steps: r.Steps, Frames: r.Model.Workload.Dims["frames"], StepPipeline: r.StepPipeline, Standby: r.Standby, Keep: r.Keep}
}

// PlanStream chooses the nodes of a stream's deployments. It counts memory as [Propose] does. [Infeasible] is true
// for its error if the stream does not fit.
func PlanStream(s Snapshot, r StreamRequest) (*streamplan.Plan, error) {
	return streamplan.Place(r.placer(s, map[string]*costTable{}), r.options())
}

// ForecastStream plans a stream with both kinds of sampler. Of r.Decoder it reads only Model.
// Without a model, it assumes that all nodes have the published decoder.
func ForecastStream(s Snapshot, r StreamRequest) (*streamplan.Report, error) {
	w := newReconciler(s)
	m, dtype := w.modelOf(&r.Model), ""
	if m != nil {
		dtype = computeDType(&r.Model, m)
	}
	if m != nil && r.Decoder.Model == "" {
		params, err := families.Params(m.Arch, m.Params)
		if err != nil {
			return nil, fmt.Errorf("model %s: %w", m.Name, err)
		}
		published := streamplan.PublishedDecoder(params, Tables)
		r.Decoder.Model, s.Holders = published.Path, slices.Clone(s.Holders)
		s.Models = append(slices.Clone(s.Models), Model{ID: published.Path, Name: published.Path, Graph: published.Graph, Stored: published.Stored})
		for i := range s.Nodes {
			s.Holders = append(s.Holders, Holder{Model: published.Path, Node: s.Nodes[i].ID})
		}
	}
	words := r.Model.Workload.Dims
	r.Decoder = Spec{Model: r.Decoder.Model, DType: dtype, Excludes: r.Model.Excludes, Workload: Workload{Dims: streamplan.DecoderWorkload(words)}}
	return streamplan.Compare(r.placer(s, w.tables), words, r.options())
}

// placer returns a function that proposes the stream's deployments. All its proposals share the cache tables.
func (r StreamRequest) placer(s Snapshot, tables map[string]*costTable) streamplan.Placer {
	return func(q streamplan.Request) (*streamplan.Placed, error) {
		spec := r.Model
		if q.IsDecoder {
			spec = r.Decoder
		}
		words := map[string]int64{}
		maps.Copy(words, spec.Workload.Dims)
		words[causal.Caches] = int64(q.Caches)
		spec.Name, spec.Cache, spec.Objective = "", nil, placement.Objective{}
		spec.Workload, spec.Excludes = Workload{Dims: words, InFlight: q.InFlight()}, slices.Concat(spec.Excludes, q.Excludes)
		w := newReconciler(s)
		w.tables, w.trialsLeft = tables, 0
		w.releaseCache(&spec)
		p := w.propose(&spec, nil)
		if p.Err != nil {
			return nil, p.Err
		}
		rest := s
		spec.Name = fmt.Sprint("stream part ", len(s.Specs)) // no deployment's name has a space
		p.Plan.Deployment = spec.Name
		rest.Specs, rest.Plans = append(slices.Clone(s.Specs), spec), append(slices.Clone(s.Plans), p.Plan)
		return &streamplan.Placed{Problem: p.problem, Plan: p.placed, PlaceNext: r.placer(rest, tables)}, nil
	}
}
