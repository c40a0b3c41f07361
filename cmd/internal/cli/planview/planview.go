// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planview

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/report"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Plan is a plan as commands print it.
type Plan struct {
	Deployment  string           `json:"deployment,omitempty"`
	Epoch       uint64           `json:"epoch"`
	Generation  uint64           `json:"generation"`
	Model       string           `json:"model"`
	ModelName   string           `json:"model_name"`
	DType       string           `json:"dtype"`
	Precision   string           `json:"precision,omitempty"` // empty: exact
	Workload    map[string]int64 `json:"workload"`
	InFlight    uint32           `json:"in_flight"`
	Objective   string           `json:"objective,omitempty"`
	Stages      []view.Stage     `json:"stages"`
	Forecast    report.Forecast  `json:"forecast"`
	Unused      []reasonView     `json:"unused"`
	IfLost      []reasonView     `json:"if_lost"`
	Certificate certificateView  `json:"certificate"`
	Numerics    string           `json:"numerics"`
	Infeasible  string           `json:"infeasible,omitempty"`
	LoRAs       []LoRA           `json:"loras,omitempty"`
	Fit         string           `json:"fit,omitempty"`
	Notes       []string         `json:"notes,omitempty"`
	Content     string           `json:"content,omitempty"` // of the model's file; empty: not known when it was placed
	Pair        string           `json:"pair,omitempty"`    // of a model of a pair: the second one's deployment
	Shared      string           `json:"shared,omitempty"`  // why tokens are shared
	Graph       string           `json:"graph,omitempty"`   // digest of the model's graph; empty if the stored plan has none

	ComfyUIAlone *report.ComfyUIAlone `json:"comfyui_alone,omitempty"`
	Recorded     *view.Recorded       `json:"recorded,omitempty"`
}

type reasonView struct {
	nodename.On
	Reason string `json:"reason"`
}

type certificateView struct {
	Optimal    bool    `json:"optimal"`
	LowerBound float64 `json:"lower_bound_seconds"`
	Gap        float64 `json:"gap"`
}

// New converts a plan.
func New(p *pb.Plan) *Plan {
	if p == nil {
		return nil
	}
	c := p.GetCertificate()
	v := &Plan{
		Deployment: p.Deployment, Epoch: p.Epoch, Generation: p.Generation, Model: p.Model, ModelName: p.ModelName, DType: p.Dtype,
		Workload: p.GetWorkload().GetDims(), InFlight: p.GetWorkload().GetInFlight(), Objective: p.Objective, Stages: view.Stages(p),
		Forecast:    view.Forecast(p.GetForecast()),
		Certificate: certificateView{c.GetOptimal(), c.GetLowerBoundSeconds(), c.GetGap()},
		Numerics:    p.Numerics, Infeasible: p.Infeasible, Unused: []reasonView{}, IfLost: []reasonView{},
		LoRAs: NewLoRAs(p.Loras), Fit: p.Fit, Notes: p.Notes, Content: p.Content, Graph: p.Graph, Pair: p.Pair, Shared: p.Shared,
		Precision: p.Precision, ComfyUIAlone: view.ComfyUIAlone(p), Recorded: view.NewRecorded(p.Recorded),
	}
	if v.Workload == nil && v.Recorded != nil {
		v.Workload = map[string]int64{}
	}
	for _, u := range p.Unused {
		v.Unused = append(v.Unused, reasonView{nodename.Of(u.Node, u.NodeId), u.Reason})
	}
	for _, l := range p.IfLost {
		v.IfLost = append(v.IfLost, reasonView{nodename.Of(l.Node, l.NodeId), l.Consequence})
	}
	return v
}

// Write prints the plan as a table.
func (v *Plan) Write(w io.Writer) error {
	p := &cmdutil.Printer{W: w}
	precision := ""
	if v.Precision != "" {
		precision = ", precision " + v.Precision
	}
	if r := v.Recorded; r != nil {
		p.Line("%s of %s in %s%s", r.Label(), r.FileNames(), v.DType, precision)
	} else {
		p.Line("%s in %s at %s%s", v.ModelName, v.DType, deployspec.FormatWorkload(v.Workload), precision)
	}
	if v.Infeasible != "" {
		p.Line("no plan: %s", v.Infeasible)
		return p.Err
	}
	rows := [][]string{}
	several := slices.ContainsFunc(v.Stages, func(s view.Stage) bool { return s.Pipeline > 0 })
	for i, s := range v.Stages {
		weights := "packed"
		if s.Stored {
			weights = fmt.Sprintf("stored, %d slots", s.Slots)
		}
		if s.Storage != "" {
			weights = s.Storage + ", " + weights
		}
		number := fmt.Sprint(i)
		if several {
			number += " " + placement.PipelineName(int(s.Pipeline))
		}
		rows = append(rows, []string{
			number, s.Node, s.Devices(), s.Span(), weights, bytesize.Memory(s.PeakBytes),
			output.Seconds(s.Compute), output.Seconds(s.Dequantise), output.Seconds(s.Hop), s.Class,
		})
	}
	// the line of the forecast sums up what is left out, and the last one is about numerics
	p.Table(output.Narrow(w, []string{"STAGE", "NODE", "DEVICE", "BLOCKS", "WEIGHTS", "PEAK", "COMPUTE", "DEQUANT", "HOP", "NUMERICS"}, rows, "DEQUANT", "HOP", "NUMERICS"))
	for i, s := range v.Stages {
		if v.Recorded != nil && v.Recorded.BlockRange(s) != "" {
			p.Line("stage %d: %s", i, v.Recorded.BlockRange(s))
		}
		var shared []string
		if s.Split == string(placement.SplitTensor) {
			for _, m := range s.Members {
				shared = append(shared, fmt.Sprintf("%s/%s %.0f %% (%s)", m.Node, m.Device, 100*m.Share, bytesize.Memory(m.PeakBytes)))
			}
		} else if len(s.Members) > 0 {
			p.Line("%s", describeSequenceParallel(i, &s))
		}
		for _, r := range s.Ranks {
			shared = append(shared, fmt.Sprintf("%s %.0f %% (%s)", r.Device, 100*r.Share, bytesize.Memory(r.PeakBytes)))
		}
		if len(shared) > 0 {
			how := ""
			if s.Sums {
				how = ", with partial sums"
			}
			p.Line("stage %d: tensor parallelism across %s%s", i, strings.Join(shared, ", "), how)
		}
		if len(s.Tiers) > 0 {
			p.Line("stage %d: %s; %d staging buffers, %s of RAM; transfers take %s per model call and delay it by %s", i, describeOffload(s), s.Ring,
				bytesize.Memory(s.HostPeakBytes), output.Seconds(s.Stream), output.Seconds(s.Stall))
		}
		for _, m := range s.Members[min(1, len(s.Members)):] {
			if len(m.Tiers) > 0 {
				p.Line("stage %d on %s/%s: %s; %d staging buffers; transfers take %s per model call", i, m.Node, m.Device, describeOffload(view.Stage{Tiers: m.Tiers}), m.Ring, output.Seconds(m.Stream))
			}
		}
	}
	if v.Shared != "" {
		p.Line("%s", v.Shared)
	}
	f := v.Forecast
	p.Line("forecast %s %s: compute %s, dequantising %s, transfers %s, waiting %s; %s with CFG; loading %s", output.Seconds(f.Step), v.per(),
		output.Seconds(f.Compute), output.Seconds(f.Dequantise), output.Seconds(f.Hop), output.Seconds(f.Waiting), output.Seconds(f.Pair), output.Seconds(f.Load))
	if v.ComfyUIAlone != nil {
		p.Line("%s", strings.TrimSpace(v.ComfyUIAlone.Line()))
	}
	if v.Certificate.Optimal {
		p.Line("proven optimal for the cost model")
	} else {
		p.Line("at most %.1f %% above the best possible for the cost model (%s)", 100*v.Certificate.Gap, output.Seconds(v.Certificate.LowerBound))
	}
	v.WriteExtras(p)
	for _, u := range v.Unused {
		p.Line("not used: %s: %s", u.Node, u.Reason)
	}
	for _, l := range v.IfLost {
		p.Line("if %s is lost: %s", l.Node, l.Reason)
	}
	for _, n := range v.Notes {
		p.Line("note: %s", n)
	}
	p.Line("numerics: %s", v.Numerics)
	return p.Err
}

// WriteExtras prints the plan's LoRAs and companion models.
func (v *Plan) WriteExtras(p *cmdutil.Printer) {
	switch {
	case v.Pair != "" && v.Forecast.Switch > 0:
		p.Line("takes turns on its GPUs with the other model of its pair: switching takes %s", output.Seconds(v.Forecast.Switch))
	case v.Pair != "":
		p.Line("stays loaded beside the other model of its pair: switching moves no weights")
	}
	WriteLoRAs(p, v.LoRAs)
}

// describeOffload lists where a stage's offloaded blocks are stored.
func describeOffload(s view.Stage) string {
	var names, parts []string
	ranges, bytes := map[string][]string{}, map[string]uint64{} // by tier
	for _, t := range s.Tiers {
		if !slices.Contains(names, t.Name()) {
			names = append(names, t.Name())
		}
		span := fmt.Sprint(t.FirstBlock)
		if t.Blocks > 1 {
			span = fmt.Sprintf("%d-%d", t.FirstBlock, t.FirstBlock+t.Blocks-1)
		}
		ranges[t.Name()] = append(ranges[t.Name()], span)
		bytes[t.Name()] += t.Bytes
	}
	for _, name := range names {
		parts = append(parts, fmt.Sprintf("blocks %s (%s) in %s", strings.Join(ranges[name], ","), bytesize.Memory(bytes[name]), name))
	}
	return strings.Join(parts, ", ")
}

// describeSequenceParallel says what each member of a stage does, and which weights it has.
func describeSequenceParallel(number int, s *view.Stage) string {
	var shared []string
	weights := "each holds all weights of the stage"
	for _, m := range s.Members {
		part := fmt.Sprintf("%s/%s %.0f %%", m.Node, m.Device, 100*m.Share)
		if by := placement.Exchange(s.Exchange); by == placement.ExchangeHeads || by == placement.ExchangeShards {
			part += fmt.Sprintf(" and %.0f %% of the heads", 100*m.Heads)
		}
		shared = append(shared, fmt.Sprintf("%s (%s)", part, output.Seconds(m.Compute)))
		if len(m.Without) > 0 {
			weights = fmt.Sprintf("only the first holds the weights for %s", strings.Join(m.Without, ", "))
		}
	}
	if s.Exchange == string(placement.ExchangeState) {
		weights += "; they exchange a coded state, which changes the output"
	}
	if s.Exchange == string(placement.ExchangeShards) {
		weights += "; each has memory only for its share, so all of them are needed"
	}
	if s.KV != "" {
		weights += "; they exchange attention keys and values in 8 bits"
	}
	return fmt.Sprintf("stage %d: its %s are shared by %s; %s", number, s.Split, strings.Join(shared, ", "), weights)
}

// per is what the forecast's time is of.
func (v *Plan) per() string {
	o, err := placement.ParseObjective(v.Objective)
	switch {
	case err != nil:
	case o.Kind == placement.ObjectivePair:
		return "per step with CFG"
	case o.Kind == placement.ObjectiveThroughput:
		return "per model call in a queue"
	case o.Kind == placement.ObjectiveBatch:
		return fmt.Sprintf("per step of %d images", o.Size)
	}
	return "per step"
}
