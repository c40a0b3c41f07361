// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package view

import (
	"slices"

	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Share is the fraction of a forward's transformer blocks that a node computed.
type Share struct {
	nodename.On
	Share float64 `json:"share"`
}

// Shares returns the share of each node in one forward of a pipeline, in the order of the
// stages. The blocks of a shared stage are divided among its members by their planned share
// of the tokens or weights. timings are the forward's, one for each stage of the pipeline.
// They name the members that took no part.
func Shares(p *pb.Plan, pipeline int, timings []*pb.StageTiming) []Share {
	out, total := []Share{}, 0.0
	stages := slices.DeleteFunc(slices.Clone(p.GetStages()), func(s *pb.Stage) bool { return int(s.Pipeline) != pipeline })
	for i, s := range stages {
		var absent []uint32
		if i < len(timings) {
			absent = timings[i].GetWithout()
		}
		for _, part := range stageShares(s, absent) {
			at := slices.IndexFunc(out, func(known Share) bool { return known.On == part.On })
			if at < 0 {
				at, out = len(out), append(out, Share{On: part.On})
			}
			out[at].Share += part.Share * float64(s.Blocks)
		}
		total += float64(s.Blocks)
	}
	for i := range out {
		out[i].Share /= max(total, 1)
	}
	return out
}

// Speedup is a plan's forecast speed, relative to the best single node.
type Speedup struct {
	Fits     bool    `json:"fits"` // the model fits on a single node; the other fields are empty otherwise
	NodeName string  `json:"node_name"`
	Forward  float64 `json:"forward"`
	Pair     float64 `json:"pair"` // for two forwards in flight
}

// SpeedupOf returns a plan's speedup, or nil if the plan has none.
func SpeedupOf(p *pb.Plan) *Speedup {
	s := p.GetSpeedup()
	if s == nil {
		return nil
	}
	return &Speedup{s.NodeName != "", s.NodeName, s.Forward, s.Pair}
}

// stageShares returns the shares of a stage's members, which sum to 1. absent are the
// indexes of members that took no part.
func stageShares(s *pb.Stage, absent []uint32) (out []Share) {
	sum := 0.0
	for i, m := range s.Members {
		if !slices.Contains(absent, uint32(i)) {
			out, sum = append(out, Share{nodename.Of(m.NodeName, m.Node), m.Share}), sum+m.Share
		}
	}
	if sum == 0 {
		return []Share{{nodename.Of(s.NodeName, s.Node), 1}}
	}
	for i := range out {
		out[i].Share /= sum
	}
	return out
}

// ForwardMember is a device that has shared a stage of a forward, with its planned parts.
type ForwardMember struct {
	NodeName string  `json:"node_name"`
	Device   string  `json:"device"`
	Share    float64 `json:"share"` // of the tokens or weights
	Heads    float64 `json:"heads"` // of the attention; 0 if the stage does not divide it
}

// ForwardMembers returns the members that took part in one forward. Its arguments are those of Shares.
func ForwardMembers(p *pb.Plan, pipeline int, timings []*pb.StageTiming) []ForwardMember {
	out := []ForwardMember{}
	stages := slices.DeleteFunc(slices.Clone(p.GetStages()), func(s *pb.Stage) bool { return int(s.Pipeline) != pipeline })
	for i, s := range stages {
		for k, m := range s.Members {
			if i >= len(timings) || !slices.Contains(timings[i].GetWithout(), uint32(k)) {
				out = append(out, ForwardMember{m.NodeName, m.Device, m.Share, m.Heads})
			}
		}
	}
	return out
}
