// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/planview"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/model/parallelsteps"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Report is the result of a run as the command prints it.
type Report struct {
	Deployment string         `json:"deployment"`
	Model      string         `json:"model"`
	Width      int            `json:"width"`
	Height     int            `json:"height"`
	Frames     int            `json:"frames,omitempty"`
	Seed       uint64         `json:"seed"`
	Scheduler  string         `json:"scheduler"`
	CFG        float64        `json:"cfg"`
	Guidance   float64        `json:"guidance"`
	Plan       *planview.Plan `json:"plan"`
	Forecast   float64        `json:"forecast_seconds"` // per step
	Median     float64        `json:"median_seconds"`
	Ratio      float64        `json:"ratio"` // median over forecast
	Steps      []float64      `json:"steps_seconds"`
	Time       timeView       `json:"per_forward"`
	Agents     []agentView    `json:"agents"`
	Numerics   string         `json:"numerics"`
	Digest     string         `json:"digest"`
	// LoRAs are the strengths that the run gave.
	LoRAs []planview.Strength `json:"loras,omitempty"`
	Check *checkView          `json:"check,omitempty"`
	After *afterView          `json:"second,omitempty"`
	Files []string            `json:"files,omitempty"` // of one of several pictures

	ParallelSteps bool `json:"parallel_steps,omitempty"`

	earlier string // who else computed
}

// afterView is the part of a pair's second model.
type afterView struct {
	Deployment string  `json:"deployment"`
	Model      string  `json:"model"`
	Step       int     `json:"step"`             // its first one, from 1
	Forecast   float64 `json:"forecast_seconds"` // per step
	Switch     float64 `json:"switch_seconds"`   // until its weights were on the devices that it shares; 0: they were
	// SwitchForecast is that as the plan has it.
	SwitchForecast float64     `json:"switch_forecast_seconds"`
	Agents         []agentView `json:"agents"`
}

func newAfterView(r sampler.Request, a *sampler.After) *afterView {
	if a == nil {
		return nil
	}
	v := &afterView{
		Deployment: r.Second.Deployment, Model: a.Plan.GetModelName(), Step: a.Step, Forecast: r.Forecast(a.Plan),
		SwitchForecast: a.Plan.GetForecast().GetSwitchSeconds(), Agents: newAgentViews(&a.Part),
	}
	for _, s := range a.Stages {
		v.Switch = max(v.Switch, cmdutil.Seconds(s.GetSwitchTime().AsDuration()))
	}
	return v
}

func (v *afterView) write(p *cmdutil.Printer) {
	if v == nil {
		return
	}
	moved := "no weights had to move"
	if v.Switch > 0 {
		moved = fmt.Sprintf("switching models took %s, forecast %s", output.Seconds(v.Switch), output.Seconds(v.SwitchForecast))
	}
	p.Line("from step %d on %s (deployment %s): %s", v.Step, v.Model, v.Deployment, moved)
	WriteAgents(p, v.Agents)
}

// timeView is where the time of one forward went, on average.
type timeView struct {
	Compute float64 `json:"compute_seconds"`
	Hops    float64 `json:"hop_seconds"`
	Waiting float64 `json:"waiting_seconds"`
}

type agentView struct {
	nodename.On
	PID        int64        `json:"pid"`
	ISA        string       `json:"isa"`
	Threads    uint32       `json:"threads"`
	FirstBlock uint32       `json:"first_block"`
	Blocks     uint32       `json:"blocks"`
	BlocksRun  uint64       `json:"blocks_run"` // counted by its stage runtime since it loaded the stage
	Forwards   uint64       `json:"forwards"`
	Compute    float64      `json:"compute_seconds"` // per forward
	PeakBytes  uint64       `json:"account_peak_bytes"`
	VmHWM      uint64       `json:"vm_hwm_bytes"`
	Class      string       `json:"numerics_class"`
	Forecast   float64      `json:"forecast_compute_seconds"` // per forward
	Ratio      float64      `json:"ratio"`                    // compute over its forecast; 0: not known
	Learned    *learnedView `json:"learned,omitempty"`

	Members []planview.MemberState `json:"members,omitempty"` // devices that share its stage, this one first
	stage   uint32
}

// learnedView is what an agent's forwards have taught it about forwards of this
// size and dtype.
type learnedView struct {
	Ratio   float64 `json:"ratio"`    // measured over what its calibration says
	Samples uint64  `json:"forwards"` // since it was calibrated
	Event   string  `json:"event,omitempty"`
}

// NewReport summarises a finished run.
func NewReport(r sampler.Request, result *sampler.Result) *Report {
	v := &Report{
		Deployment: r.Deployment, Model: r.Model.Name, Width: r.Width, Height: r.Height, Frames: r.Frames, Seed: r.Seed, Scheduler: string(r.Scheduler),
		CFG: r.CFG, Guidance: r.Guidance, Plan: planview.New(result.Plan), Forecast: r.Forecast(result.Plan),
		Median: cmdutil.Seconds(result.Median()), Numerics: result.Numerics, Digest: result.Digest, ParallelSteps: r.ParallelSteps,
	}
	for _, l := range r.LoRAs {
		v.LoRAs = append(v.LoRAs, planview.Strength{Name: l.Name, ID: l.ID, First: l.First, Last: l.Last})
	}
	if v.Forecast > 0 {
		v.Ratio = result.Median().Seconds() / v.Forecast
	}
	for _, s := range result.Steps {
		v.Steps = append(v.Steps, cmdutil.Seconds(s))
	}
	n := time.Duration(max(result.Forwards, 1))
	v.Time = timeView{cmdutil.Seconds(result.Time.Compute / n), cmdutil.Seconds(result.Time.Hops / n), cmdutil.Seconds(result.Time.Waiting / n)}
	v.Agents, v.After = newAgentViews(&result.Part), newAfterView(r, result.After)
	v.earlier = earlier(&result.Part)
	return v
}

// newAgentViews are the stages of one model.
func newAgentViews(part *sampler.Part) []agentView {
	out := []agentView{}
	for _, s := range part.Stages {
		n := time.Duration(max(part.Computed[s.NodeName], 1))
		out = append(out, agentView{
			nodename.Of(s.NodeName, s.Node), s.Pid, s.Isa, s.Threads, s.FirstBlock, s.Blocks, s.BlocksRun, s.Forwards,
			cmdutil.Seconds(part.PerNode[s.NodeName].Compute / n), s.AccountPeakBytes, s.VmHwmBytes, s.NumericsClass, 0, 0, nil, planview.NewMemberStates(s.Members), s.Stage,
		})
		out[len(out)-1].compare(s, part.Plan)
	}
	return out
}

// earlier names the nodes that computed before the deployment was placed elsewhere.
func earlier(part *sampler.Part) string {
	var nodes []string
	for _, name := range slices.Sorted(maps.Keys(part.Computed)) {
		if !slices.ContainsFunc(part.Stages, func(s *pb.StageStats) bool { return s.NodeName == name }) {
			nodes = append(nodes, fmt.Sprintf("%s (%d of %d model calls)", name, part.Computed[name], part.Forwards))
		}
	}
	if len(nodes) == 0 {
		return ""
	}
	return "before the deployment moved: " + strings.Join(nodes, ", ")
}

func (v *Report) write(w io.Writer) error {
	p := &cmdutil.Printer{W: w}
	v.WriteTimes(p)
	WriteAgents(p, v.Agents)
	if v.earlier != "" {
		p.Line("%s", v.earlier)
	}
	v.After.write(p)
	v.writeLearned(p)
	for _, l := range v.LoRAs {
		p.Line("%s", l)
	}
	v.Check.write(p)
	if _, pairs := parallelsteps.Rounds(len(v.Steps)); v.ParallelSteps && pairs > 0 {
		p.Line("parallel steps: the output differs slightly from that of sequential steps")
	}
	p.Line("numerics: %s", v.Numerics)
	p.Line("digest %s", v.Digest)
	return p.Err
}

// WriteTimes prints the measured and the predicted time per step.
func (v *Report) WriteTimes(p *cmdutil.Printer) {
	p.Line("measured %s per step (median of %d), forecast %s: ratio %.2f", output.Seconds(v.Median), len(v.Steps), output.Seconds(v.Forecast), v.Ratio)
	p.Line("per model call: compute %s, transfers %s, waiting %s", output.Seconds(v.Time.Compute), output.Seconds(v.Time.Hops), output.Seconds(v.Time.Waiting))
}

// WriteAgents prints a table of the work that each agent did.
func WriteAgents(p *cmdutil.Printer, agents []agentView) {
	rows, members := [][]string{}, [][]string{}
	for _, s := range agents {
		members = append(members, planview.MemberRows(s.stage, s.Forwards, s.Members)...)
		blocks := fmt.Sprint(s.FirstBlock)
		if s.Blocks != 1 {
			blocks = fmt.Sprintf("%d-%d", s.FirstBlock, int64(s.FirstBlock)+int64(s.Blocks)-1)
		}
		rows = append(rows, []string{
			s.Node, fmt.Sprint(s.PID), s.ISA, fmt.Sprint(s.Threads), blocks, fmt.Sprint(s.BlocksRun), fmt.Sprint(s.Forwards),
			output.Seconds(s.Compute), bytesize.Memory(s.PeakBytes), s.ratio(),
		})
	}
	p.Table([]string{"AGENT", "PID", "ISA", "THREADS", "BLOCKS", "BLOCKS RUN", "FORWARDS", "COMPUTE", "PEAK", "OF FORECAST"}, rows)
	planview.WriteMembers(p, members)
}

// compare holds an agent's compute time against its stage's forecast.
func (v *agentView) compare(s *pb.StageStats, plan *pb.Plan) {
	for _, st := range plan.GetStages() {
		if st.Node == s.Node && st.FirstBlock == s.FirstBlock {
			v.Forecast = st.GetForecast().GetComputeSeconds() + st.GetForecast().GetExpandSeconds() + st.GetForecast().GetStallSeconds()
		}
	}
	if v.Forecast > 0 {
		v.Ratio = v.Compute / v.Forecast
	}
	if f := s.GetFeedback(); f != nil {
		v.Learned = &learnedView{f.Ratio, f.Samples, f.Event}
	}
}

func (v *agentView) ratio() string {
	if v.Ratio == 0 {
		return ""
	}
	return fmt.Sprintf("%.2f", v.Ratio)
}

// writeLearned says what later forecasts will rest on.
func (v *Report) writeLearned(p *cmdutil.Printer) {
	for _, s := range v.Agents {
		if s.Learned == nil {
			continue
		}
		if s.Learned.Event != "" {
			p.Line("%s", output.Clean(s.Learned.Event))
		}
		if s.Learned.Samples == 0 && s.Learned.Ratio == 0 {
			continue // only an event
		}
		p.Line("learned: %s takes %.2f times as long as its calibration predicts (%d model calls); later forecasts use this factor", output.Clean(s.Node), s.Learned.Ratio, s.Learned.Samples)
	}
}

// isFinite reports whether all values of a latent are finite.
func isFinite(latent []float32) bool {
	return !slices.ContainsFunc(latent, func(x float32) bool { return math.IsNaN(float64(x)) || math.IsInf(float64(x), 0) })
}
