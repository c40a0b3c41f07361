// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planview

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// StageState holds a stage's statistics since it was loaded, beside the prediction.
type StageState struct {
	Stage uint32 `json:"stage"`
	nodename.On
	Device          string  `json:"device"`
	FirstBlock      uint32  `json:"first_block"`
	Blocks          uint32  `json:"blocks"`
	Forwards        uint64  `json:"forwards"`
	Forward         float64 `json:"forward_seconds"`          // mean; 0: none yet
	ForwardForecast float64 `json:"forward_forecast_seconds"` // compute, expansion and stall
	Stall           float64 `json:"stall_seconds"`            // per forward
	StallForecast   float64 `json:"stall_forecast_seconds"`
	PeakBytes       uint64  `json:"peak_bytes"` // of the device
	PeakForecast    uint64  `json:"peak_forecast_bytes"`
	// PeakNeed is what the agent counted for all stages on the device when it loaded
	// them, the engine's own temporaries included; the same of RAM.
	PeakNeed         uint64      `json:"peak_need_bytes"`
	HostPeakNeed     uint64      `json:"host_peak_need_bytes"`
	HostPeakBytes    uint64      `json:"host_peak_bytes"` // of RAM beside a device with memory of its own
	HostPeakForecast uint64      `json:"host_peak_forecast_bytes"`
	LentBytes        uint64      `json:"lent_bytes,omitempty"` // of the device, left to other programs
	Idle             bool        `json:"idle,omitempty"`       // the other model of its pair has the device
	Tiers            []tierState `json:"tiers"`

	Members []MemberState `json:"members,omitempty"` // devices that share it
	Class   string        `json:"numerics_class"`    // of the last forward
	planned string        // the plan's
}

// MemberState holds the statistics of one device of a parallel stage for the last forward.
type MemberState struct {
	nodename.On
	Device  string  `json:"device"`
	Share   float64 `json:"share"`                // of the tokens; 0: it took no part
	Weights bool    `json:"of_weights,omitempty"` // its share is of these instead
	Compute float64 `json:"compute_seconds"`
	Waiting float64 `json:"waiting_seconds"` // for what others computed
	Problem string  `json:"problem,omitempty"`
}

// tierState is what a stage did with the blocks of one tier.
type tierState struct {
	Tier          string  `json:"tier"`
	Where         string  `json:"where,omitempty"`
	NodeName      string  `json:"node_name,omitempty"` // whose RAM it is, of another node
	NodeID        string  `json:"node_id,omitempty"`
	Blocks        uint32  `json:"blocks"`
	Bytes         uint64  `json:"bytes"` // at rest
	StreamedBytes uint64  `json:"streamed_bytes"`
	Uses          uint64  `json:"uses"` // of streamed blocks
	HitRate       float64 `json:"hit_rate"`
	Stall         float64 `json:"stall_seconds"` // in all
}

// NewStageStates converts the stage statistics of a deployment.
func NewStageStates(d *pb.DeploymentStatus) []StageState {
	var out []StageState
	stages := d.GetPlan().GetStages()
	for _, s := range d.GetStages() {
		v := StageState{
			Stage: s.Stage, On: nodename.Of(cmp.Or(s.NodeName, s.Node), s.Node), Device: s.Device, FirstBlock: s.FirstBlock, Blocks: s.Blocks, Forwards: s.Forwards,
			Forward: s.ForwardSeconds, PeakBytes: s.AccountPeakBytes, HostPeakBytes: s.HostPeakBytes, LentBytes: s.LentBytes, Tiers: []tierState{},
			PeakNeed: s.AccountNeedBytes, HostPeakNeed: s.HostNeedBytes, Idle: s.Idle, Class: s.NumericsClass, planned: s.NumericsClass,
		}
		if s.Forwards > 0 {
			v.Stall = s.Stall.AsDuration().Seconds() / float64(s.Forwards)
		}
		var tiers []*pb.BlockTier // as planned
		if int(s.Stage) < len(stages) {
			tiers, v.planned = stages[s.Stage].Tiers, stages[s.Stage].NumericsClass
			f := stages[s.Stage].GetForecast()
			v.ForwardForecast = f.GetComputeSeconds() + f.GetExpandSeconds() + f.GetStallSeconds()
			v.StallForecast, v.PeakForecast, v.HostPeakForecast = f.GetStallSeconds(), f.GetPeakBytes(), f.GetHostPeakBytes()
		}
		v.Members = NewMemberStates(s.Members)
		for _, t := range s.Tiers {
			one := tierState{
				Tier: strings.ToLower(t.Kind.String()), Where: t.Where, Blocks: t.Blocks, Bytes: t.Bytes,
				StreamedBytes: t.StreamedBytes, Uses: t.StreamedBlocks, Stall: t.Stall.AsDuration().Seconds(), HitRate: 1,
			}
			if i := slices.IndexFunc(tiers, func(p *pb.BlockTier) bool { return p.NodeName != "" && p.NodeName == t.Where }); i >= 0 && t.Kind == pb.BlockTier_REMOTE {
				one.NodeName, one.NodeID = tiers[i].NodeName, tiers[i].Node
			}
			if t.StreamedBlocks > 0 {
				one.HitRate = float64(t.Hits) / float64(t.StreamedBlocks)
			}
			v.Tiers = append(v.Tiers, one)
		}
		out = append(out, v)
	}
	return out
}

// NewMemberStates converts the statistics of the devices of a parallel stage.
func NewMemberStates(members []*pb.MemberStats) (out []MemberState) {
	for _, m := range members {
		out = append(out, MemberState{nodename.Of(cmp.Or(m.NodeName, m.Node), m.Node), m.Device, m.Share, m.Weights, m.ComputeSeconds, m.WaitingSeconds, m.Problem})
	}
	return out
}

// MemberRows returns the table rows of the devices of a parallel stage.
func MemberRows(stage uint32, forwards uint64, members []MemberState) (rows [][]string) {
	for _, m := range members {
		row := []string{fmt.Sprint(stage), m.Node, m.Device, "", "", "", m.Problem}
		if forwards > 0 {
			row[3], row[4], row[5] = fmt.Sprintf("%.0f %%", 100*m.Share), output.Seconds(m.Compute), output.Seconds(m.Waiting)
			if m.Weights {
				row[3] = "all, with " + row[3] + " of the weights"
			}
		}
		rows = append(rows, row)
	}
	return rows
}

// WriteMembers prints the rows of MemberRows.
func WriteMembers(p *cmdutil.Printer, rows [][]string) {
	if len(rows) > 0 {
		p.Table([]string{"STAGE", "MEMBER", "DEVICE", "TOKENS", "COMPUTED", "WAITED", "PROBLEM"}, rows)
	}
}

// WriteStages prints the stages and their memory tiers.
func WriteStages(p *cmdutil.Printer, stages []StageState) {
	var rows, tiers, members [][]string
	for _, s := range stages {
		of := func(real, forecast float64) string {
			if s.Forwards == 0 {
				return "- (" + output.Seconds(forecast) + ")"
			}
			return output.Seconds(real) + " (" + output.Seconds(forecast) + ")"
		}
		rows = append(rows, []string{
			fmt.Sprint(s.Stage), s.Node, s.Device, fmt.Sprint(s.Forwards), of(s.Forward, s.ForwardForecast), of(s.Stall, s.StallForecast),
			bytesize.Memory(s.PeakBytes) + " of " + bytesize.Memory(cmp.Or(s.PeakNeed, s.PeakForecast)),
			bytesize.Memory(s.HostPeakBytes) + " of " + bytesize.Memory(cmp.Or(s.HostPeakNeed, s.HostPeakForecast)),
		})
		members = append(members, MemberRows(s.Stage, s.Forwards, s.Members)...)
		for _, t := range s.Tiers {
			hits := ""
			if t.Uses > 0 {
				hits = fmt.Sprintf("%.0f %%", 100*t.HitRate)
			}
			tiers = append(tiers, []string{
				fmt.Sprint(s.Stage), t.Tier, t.Where, fmt.Sprint(t.Blocks), bytesize.Memory(t.Bytes), bytesize.Memory(t.StreamedBytes), hits, output.Seconds(t.Stall),
			})
		}
	}
	if len(rows) > 0 {
		p.Table([]string{"STAGE", "NODE", "DEVICE", "FORWARDS", "FORWARD (FORECAST)", "STALL (FORECAST)", "PEAK OF EXPECTED", "RAM OF EXPECTED"}, rows)
		p.Table([]string{"STAGE", "TIER", "WHERE", "BLOCKS", "STORED", "STREAMED", "HITS", "STALL"}, tiers)
	}
	WriteMembers(p, members)
	for _, s := range stages {
		if s.Class != s.planned {
			p.Line("stage %d: the last model call had the numerics %s, because some devices of the stage did not take part; the plan has %s", s.Stage, s.Class, s.planned)
		}
		if s.Idle {
			p.Line("stage %d: the other model of the pair is using %s/%s", s.Stage, s.Node, s.Device)
		}
		if s.LentBytes > 0 {
			p.Line("stage %d: %s of %s/%s are lent to other programs; `distorch lend %s --device %s --restore` takes them back", s.Stage, bytesize.Memory(s.LentBytes), s.Node, s.Device, s.Node, s.Device)
		}
	}
}
