// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"google.golang.org/protobuf/proto"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Seat is a device assignment: one device's part of a plan. For a sequence-parallel or tensor-parallel stage,
// each further member has a Seat that looks like a stage of its own.
type Seat struct {
	*pb.Stage
	Index  int // of the stage
	Member int // in the stage's order; 0: it leads, or is alone
}

// SplitWeights is the split of a stage whose members are ranks: each has a part of the weights,
// and none can be done without.
const SplitWeights = "tensor"

// exchangeShards is the exchange of members that have memory only for their own tokens.
const exchangeShards = "shards"

// Needed says whether a stage cannot be computed without a seat.
func (s Seat) Needed() bool {
	return s.Member == 0 || s.GetSplit() == SplitWeights || s.GetExchange() == exchangeShards
}

// Seats returns the device assignments of a plan, stage by stage.
func Seats(p *pb.Plan) []Seat {
	var out []Seat
	for i, s := range p.GetStages() {
		out = append(out, Seat{s, i, 0})
		for k, m := range s.GetMembers() {
			if k == 0 {
				continue // the stage's own
			}
			t := proto.CloneOf(s)
			Seated(t, m)
			out = append(out, Seat{t, i, k})
		}
	}
	return out
}

// Seated gives a stage what a member says by fields of the same name: whatever both have is
// the member's own.
func Seated(s *pb.Stage, m *pb.Member) {
	stage, member := s.ProtoReflect(), m.ProtoReflect()
	theirs := stage.Descriptor().Fields()
	for fields, i := member.Descriptor().Fields(), 0; i < fields.Len(); i++ {
		f := fields.Get(i)
		switch own := theirs.ByName(f.Name()); {
		case own == nil: // such as its share
		case !member.Has(f):
			stage.Clear(own)
		default:
			stage.Set(own, member.Get(f))
		}
	}
}
