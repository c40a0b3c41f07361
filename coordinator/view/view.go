// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package view converts a running plan to the JSON form that the commands and the HTTPS endpoint
// share. It uses the same field names as `distorch plan` (package placement/report).
//
// The command line and coordinator/web import it. It does no I/O.
package view

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement/report"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Stage is a stage of a plan.
type Stage struct {
	Node string `json:"node"` // its name; older than node_name
	report.Stage
	Address       string `json:"address"`
	Stored        bool   `json:"stored"`               // weights rest as the file has them
	HostPeakBytes uint64 `json:"host_peak_bytes"`      // of RAM, beside a device with memory of its own
	KeptBytes     uint64 `json:"kept_bytes,omitempty"` // of the device, over the steps of runs, where nobody else needs them
	Storage       string `json:"storage,omitempty"`
	Kernels       string `json:"kernels,omitempty"` // fused kernels, such as attention=int8,int8=kitchen
	Tiers         []Tier `json:"tiers"`

	Members []Member `json:"members,omitempty"` // devices that share each of its blocks, the stage's own first; none where it is alone
	Sums    bool     `json:"sums,omitempty"`    // these add parts of sums
}

// Member is one of several devices that share a stage.
type Member struct {
	Node string `json:"node"` // its name
	report.Member
	Address string   `json:"address"`
	Heads   float64  `json:"heads_share,omitempty"` // part of the attention, where that is shared out by heads
	Without []string `json:"without,omitempty"`     // streams of tokens that it has no weights for
	Tiers   []Tier   `json:"tiers,omitempty"`       // of its own blocks
}

// Tier is where blocks of a stage rest that do not rest on its device.
type Tier struct {
	Tier       string `json:"tier"`                // device, donor, ram, remote, disk
	Where      string `json:"where,omitempty"`     // the donor device, or the other node
	NodeName   string `json:"node_name,omitempty"` // the other node
	NodeID     string `json:"node_id,omitempty"`
	FirstBlock uint32 `json:"first_block"`
	Blocks     uint32 `json:"blocks"`
	Bytes      uint64 `json:"bytes"`
	Compressed bool   `json:"compressed,omitempty"`
}

// Stages are those of a plan, in its order.
func Stages(p *pb.Plan) []Stage {
	out := []Stage{}
	for _, s := range p.GetStages() {
		f := s.GetForecast()
		v := Stage{
			Node: s.NodeName, Address: s.Address, Stored: s.Stored, Storage: s.Storage, Kernels: s.Kernels, Tiers: tiers(s.Tiers),
			HostPeakBytes: f.GetHostPeakBytes(), KeptBytes: f.GetKeptBytes(),
			Stage: report.Stage{
				DeviceAssignment: seat(s.NodeName, s.Node, s.Device, s.NumericsClass, s.Slots, s.Ring, f), Pipeline: s.Pipeline,
				FirstBlock: s.FirstBlock, Blocks: s.Blocks, Head: s.Head, Tail: s.Tail, Stall: f.GetStallSeconds(), Hop: f.GetHopSeconds(),
				Split: s.Split, Exchange: s.Exchange, KV: s.Kv,
			},
		}
		for _, m := range s.Members {
			v.Members = append(v.Members, Member{m.NodeName, report.Member{
				DeviceAssignment: seat(m.NodeName, m.Node, m.Device, s.NumericsClass, m.Slots, m.Ring, m.GetForecast()), Share: m.Share,
			}, m.Address, m.Heads, m.Without, tiers(m.Tiers)})
		}
		v.Sums = s.Sums
		for _, r := range s.Ranks {
			v.Ranks = append(v.Ranks, report.Rank{Device: r.Device, Share: r.Share, PeakBytes: r.PeakBytes})
		}
		out = append(out, v)
	}
	return out
}

// Devices are those of its node that compute the stage: "cuda:0", "cuda:0+cuda:1".
func (s Stage) Devices() string {
	if len(s.Ranks) == 0 {
		return s.Device
	}
	var all []string
	for _, r := range s.Ranks {
		all = append(all, r.Device)
	}
	return strings.Join(all, "+")
}

func seat(name, id, device, class string, slots, ring uint32, f *pb.StageForecast) report.DeviceAssignment {
	return report.DeviceAssignment{
		NodeName: name, NodeID: id, Device: device, Class: class, Slots: slots, Ring: ring, PeakBytes: f.GetPeakBytes(),
		Compute: f.GetComputeSeconds(), Dequantise: f.GetExpandSeconds(), Stream: f.GetStreamSeconds(), Load: f.GetLoadSeconds(),
	}
}

func tiers(all []*pb.BlockTier) []Tier {
	out := []Tier{}
	for _, t := range all {
		out = append(out, Tier{
			Tier: strings.ToLower(t.Kind.String()), Where: cmp.Or(t.Device, t.NodeName, t.Node), NodeName: t.NodeName, NodeID: t.Node,
			FirstBlock: t.FirstBlock, Blocks: t.Blocks, Bytes: t.Bytes, Compressed: t.Compressed,
		})
	}
	return out
}

// Forecast is what a plan takes.
func Forecast(f *pb.Forecast) report.Forecast {
	return report.Forecast{
		Step: f.GetStepSeconds(), Pair: f.GetPairSeconds(), Compute: f.GetComputeSeconds(), Dequantise: f.GetExpandSeconds(),
		Hop: f.GetHopSeconds(), Waiting: f.GetWaitingSeconds(), Load: f.GetLoadSeconds(), Switch: f.GetSwitchSeconds(),
		Forward: f.GetForwardSeconds(),
	}
}

// Names are the nodes that compute the stage, each once: "den", "den+attic".
func (s Stage) Names() string {
	if len(s.Members) == 0 {
		return s.Node
	}
	var all []string
	for _, m := range s.Members {
		if !slices.Contains(all, m.Node) {
			all = append(all, m.Node)
		}
	}
	return strings.Join(all, "+")
}

// Span is what of the model a stage runs: "head 0-18".
func (s Stage) Span() string {
	text := ""
	if s.Head {
		text = "head "
	}
	switch s.Blocks {
	case 0:
	case 1:
		text += fmt.Sprint(s.FirstBlock)
	default:
		text += fmt.Sprintf("%d-%d", s.FirstBlock, s.FirstBlock+s.Blocks-1)
	}
	if s.Tail {
		text += " tail"
	}
	return text
}

// Name is the tier with whose memory it is.
func (t Tier) Name() string {
	name := t.Tier
	if t.Where != "" {
		name += " " + t.Where
	}
	if t.Compressed {
		name += ", compressed"
	}
	return name
}
