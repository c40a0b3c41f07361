// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamplan

import (
	"cmp"
	"maps"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/taehv"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/header"
	"github.com/distorch/distorch/placement/whatif"
)

// PublishedDecoder returns the published TAEHV for a model's latents.
func PublishedDecoder(model arch.Params, tables header.Tables) *header.Model {
	return header.FromParams("the published TAEHV", taehv.ForChannels(model.Traits().Latent.Channels), tables)
}

// DecoderWorkload returns the workload that decodes the chunks of a model's workload.
func DecoderWorkload(model map[string]int64) map[string]int64 {
	return map[string]int64{"width": model["width"], "height": model["height"], "frames": model["frames"]}
}

// Offline is a stream on machines that a cluster file describes.
type Offline struct {
	Model, Decoder planner.Model
	Tables         whatif.Tables // of the model, with its defaults
	Cluster        cluster.Cluster
	Excludes       []string
	Budget         *placement.Budget // See [planner.NewBudget]. Nil means no limit.
}

// Compare is the function [Compare] for these machines.
func (s Offline) Compare(steps int, hasStandby bool) (*Report, error) {
	words, _, err := planner.ParseWorkload(s.Tables.Workload)
	if err != nil {
		return nil, err
	}
	r, err := Compare(s.placer(words), words, Options{Steps: steps, Standby: hasStandby})
	if err = cmp.Or(s.Budget.Err(), err); err != nil {
		return nil, err
	}
	if s.Budget.Truncations() > 0 {
		r.Ordinary.Notes = append(r.Ordinary.Notes, planner.DescribeIncomplete([]string{planner.IncompletePlan}))
	}
	return r, nil
}

func (s Offline) placer(workload map[string]int64) Placer {
	return func(r Request) (*Placed, error) {
		source := planner.Offline{Model: s.Model, Cluster: s.Cluster, Budget: s.Budget}
		source.Constraints = placement.Constraints{Exclude: slices.Concat(s.Excludes, r.Excludes), Numerics: placement.NumericsStable}
		tables, words := s.Tables, maps.Clone(workload)
		if r.IsDecoder {
			source.Model, tables.Stored, words = s.Decoder, "", DecoderWorkload(workload)
		}
		words[causal.Caches], words["in_flight"] = int64(r.Caches), int64(r.InFlight())
		tables.Workload = planner.FormatWorkload(words)
		placed, err := source.Place(tables, placement.Objective{}, planner.Limits{}, planner.Brief)
		if err != nil {
			return nil, err
		}
		if placed.Plan == nil {
			return nil, placed.Err
		}
		rest := s
		rest.Cluster.Nodes = subtractMemory(s.Cluster.Nodes, placed.Plan)
		return &Placed{Problem: placed.Problem, Plan: placed.Plan, PlaceNext: rest.placer(workload)}, nil
	}
}

// subtractMemory returns a copy of the nodes without the memory that a plan uses on its compute devices.
func subtractMemory(nodes []placement.Node, plan *placement.Plan) []placement.Node {
	nodes = slices.Clone(nodes)
	for i := range nodes {
		nodes[i].Devices = slices.Clone(nodes[i].Devices)
	}
	for _, s := range plan.Stages {
		d := findDevice(nodes, s.Node, s.Device)
		d.Allocatable = max(0, d.Allocatable-s.Peak)
	}
	return nodes
}
