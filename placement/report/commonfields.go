// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package report

import (
	"bytes"
	"encoding/json"
	"slices"

	"github.com/distorch/distorch/placement"
)

// DeviceAssignment is a device assignment: one device that runs a stage, alone or with others. `distorch plan`, `distorch status`
// and the HTTPS API all report these common fields, beside their own older ones.
type DeviceAssignment struct {
	NodeName string `json:"node_name"`
	NodeID   string `json:"node_id"`
	Device   string `json:"device"`
	Class    string `json:"numerics_class"`

	Slots uint32 `json:"slots"` // staging buffers for dequantisation
	Ring  uint32 `json:"ring"`  // staging buffers for offloaded blocks

	Compute    float64 `json:"compute_seconds"` // per forward
	Dequantise float64 `json:"expand_seconds"`  // dequantisation time that does not overlap with compute
	Stream     float64 `json:"stream_seconds"`  // time of weight transfers per forward, overlapped or not
	Load       float64 `json:"load_seconds"`    // 0: a rate is not known
	PeakBytes  uint64  `json:"peak_bytes"`
}

// Stage has the common fields of a stage.
type Stage struct {
	DeviceAssignment
	Pipeline   uint32  `json:"pipeline"`
	FirstBlock uint32  `json:"first_block"`
	Blocks     uint32  `json:"blocks"`
	Head       bool    `json:"head"`
	Tail       bool    `json:"tail"`
	Stall      float64 `json:"stall_seconds"` // the part of Stream that does not overlap with compute
	Hop        float64 `json:"hop_seconds"`
	Split      string  `json:"split,omitempty"` // the members' kind of parallelism, such as tokens
	Exchange   string  `json:"exchange,omitempty"`
	KV         string  `json:"kv,omitempty"`    // int8: members exchange K and V in 8 bits
	Ranks      []Rank  `json:"ranks,omitempty"` // tensor-parallel devices, its own first; empty for one device
}

// Rank is one device of a tensor-parallel stage.
type Rank struct {
	Device    string  `json:"device"`
	Share     float64 `json:"share"` // of the weights
	PeakBytes uint64  `json:"peak_bytes"`
}

// Member has the common fields of one of several devices that run a stage together.
type Member struct {
	DeviceAssignment
	Share float64 `json:"share"` // of the tokens; of the weights where the split is tensor
}

// Forecast has the common fields of a plan's predicted times.
type Forecast struct {
	Step       float64 `json:"step_seconds"` // the time that the objective minimises
	Pair       float64 `json:"pair_seconds"` // cond and uncond, both in flight
	Compute    float64 `json:"compute_seconds"`
	Dequantise float64 `json:"expand_seconds"`
	Hop        float64 `json:"hop_seconds"`
	Waiting    float64 `json:"waiting_seconds"`
	Load       float64 `json:"load_seconds"`
	Switch     float64 `json:"switch_seconds,omitempty"` // delay after the other model of a pair has run
	Forward    float64 `json:"forward_seconds"`          // of a single forward
}

// NewForecast summarises a plan's times.
func NewForecast(p *placement.Plan) Forecast {
	f := Forecast{
		Step: p.StepSeconds, Pair: p.Pair.StepSeconds, Forward: p.StepSeconds,
		Compute: p.Parts.Compute, Dequantise: p.Parts.Streaming, Hop: p.Parts.Hops, Waiting: p.Parts.Waiting, Load: p.LoadSeconds,
	}
	var each []float64 // of one forward on each pipeline
	for _, x := range p.Pipelines {
		each = append(each, x.Forward)
	}
	if slices.Sort(each); len(each) > 0 {
		f.Forward = each[0]
	}
	switch {
	case p.Objective == string(placement.ObjectivePair):
		f.Pair = p.StepSeconds
	case len(each) > 1:
		f.Pair = min(f.Pair, each[1])
	}
	return f
}

// newStage returns the common fields of a plan's stage.
func newStage(s *placement.Stage) Stage {
	return Stage{
		DeviceAssignment: DeviceAssignment{
			NodeName: s.Name, NodeID: string(s.Node), Device: s.Device, Class: s.Class, Slots: uint32(s.Slots), Ring: uint32(s.Ring),
			Compute: s.Compute, Dequantise: s.DequantiseSeconds, Stream: s.Stream, Load: s.Load, PeakBytes: uint64(s.Peak),
		},
		Pipeline: uint32(s.Pipeline), FirstBlock: uint32(s.First), Blocks: uint32(s.Blocks), Head: s.Head, Tail: s.Tail,
		Stall: s.Stall, Hop: s.Hop, Split: string(s.Split), Exchange: string(s.Exchange), KV: s.KV, Ranks: newRanks(s),
	}
}

func newRanks(s *placement.Stage) (out []Rank) {
	if s.Degree < 2 {
		return nil
	}
	for i, device := range s.Devices {
		share := 1 / float64(s.Degree)
		if len(s.Shares) > 0 {
			share = s.Shares[i]
		}
		out = append(out, Rank{device, share, uint64(s.Peak)})
	}
	return out
}

func newMember(m *placement.Member) Member {
	return Member{Share: m.Share, DeviceAssignment: DeviceAssignment{
		NodeName: m.Name, NodeID: string(m.Node), Device: m.Device, Class: m.Class, Slots: uint32(m.Slots), Ring: uint32(m.Ring),
		Compute: m.Compute, Dequantise: m.DequantiseSeconds, Stream: m.Stream, Load: m.Load, PeakBytes: uint64(m.Peak),
	}}
}

// A plan's JSON has both the solver's fields and the common fields. If two have one name, Go writes the less deeply
// embedded one. Their values are equal.
type (
	stage        struct{ placement.Stage }
	solverStage  struct{ stage }
	member       struct{ placement.Member }
	solverMember struct{ member }

	stageJSON struct {
		solverStage
		Stage
		Members []memberJSON `json:"members,omitempty"`
		Wire    *wireJSON    `json:"wire,omitempty"`
	}
	memberJSON struct {
		solverMember
		Member
	}
	name struct {
		NodeName string           `json:"node_name,omitempty"`
		NodeID   placement.NodeID `json:"node_id,omitempty"`
	}
	wireJSON struct {
		placement.ExchangeLink
		name
	}
	singleJSON struct {
		placement.Single
		name
	}
	unusedJSON struct {
		Unused
		name
	}
	lossJSON struct {
		Loss
		name
	}
)

// MarshalJSON writes the form of docs/schema/plan.schema.json.
func (r Report) MarshalJSON() ([]byte, error) {
	type plain Report // without this method
	out := struct {
		plain
		Forecast Forecast     `json:"forecast"`
		Stages   []stageJSON  `json:"stages"`
		Single   singleJSON   `json:"single_host"`
		Unused   []unusedJSON `json:"unused"`
		IfLost   []lossJSON   `json:"if_lost"`
	}{
		plain: plain(r), Forecast: NewForecast(&r.Plan), Single: singleJSON{r.Single, name{r.Single.Name, r.Single.Node}},
		Stages: []stageJSON{}, Unused: []unusedJSON{}, IfLost: []lossJSON{},
	}
	for i := range r.Stages {
		s := &r.Stages[i]
		one := stageJSON{solverStage: solverStage{stage{*s}}, Stage: newStage(s)}
		names := map[placement.NodeID]string{s.Node: s.Name}
		for k := range s.Members {
			m := &s.Members[k]
			names[m.Node] = m.Name
			one.Members = append(one.Members, memberJSON{solverMember{member{*m}}, newMember(m)})
		}
		if s.ExchangeLink != (placement.ExchangeLink{}) {
			one.Wire = &wireJSON{s.ExchangeLink, name{names[s.ExchangeLink.Node], s.ExchangeLink.Node}}
		}
		out.Stages = append(out.Stages, one)
	}
	for _, u := range r.Unused {
		out.Unused = append(out.Unused, unusedJSON{u, name{u.Name, u.Node}})
	}
	for _, l := range r.IfLost {
		out.IfLost = append(out.IfLost, lossJSON{l, name{l.Name, l.Node}})
	}
	var text bytes.Buffer
	enc := json.NewEncoder(&text)
	enc.SetEscapeHTML(false) // the caller's encoder decides on escaping
	err := enc.Encode(out)
	return text.Bytes(), err
}
