// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advisor

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/catalogue"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/planner/header"
	"github.com/distorch/distorch/placement/whatif"
)

const (
	defaultModel = "flux1-dev"
	maxSide      = 16384
	maxFrames    = 4096
	maxTokens    = 65536
	maxSteps     = 10000
)

// Advisor answers questions. Only Tables is required.
type Advisor struct {
	Tables, GPUTables header.Tables // see [header.Model]
	// Live is the cluster of a question with Live set, and ClusterModel the model of one with a ClusterModel.
	Live         *cluster.Cluster
	ClusterModel *header.Model
	// Canceled is called during the searches. Its first error ends the answer.
	Canceled func() error
}

// Answer computes the stage that a question asks for. A model that does not fit is no error. Any error but that of
// Canceled describes a mistake in the question.
func (a Advisor) Answer(q Question) (*Answer, error) {
	out := &Answer{Stage: cmp.Or(q.Stage, StagePlan), Noun: "image", Read: []header.Range{}, Troubles: []Trouble{}, Splits: []Split{}, Options: []Option{}}
	compute := map[Stage]func(*scenario, *Answer) error{
		StagePlan: answerPlan, StageSplits: answerSplits, StageNetworks: answerNetworks, StageUpgrades: answerUpgrades,
	}[out.Stage]
	if compute == nil {
		return nil, fmt.Errorf("stage %.40q: want plan, splits, networks or upgrades", q.Stage)
	}
	in := &inputs{budget: planner.NewBudget(planner.Options{Canceled: a.Canceled})}
	needed, err := a.findModel(&q, in)
	if err != nil {
		return nil, err
	}
	q.Stage, q.Checkpoint = "", nil
	if len(needed) > 0 {
		out.Question, out.Read = q, needed
		return out, nil
	}
	if in.base, err = a.findBase(q); err != nil {
		return nil, err
	}
	if q.Stream {
		if err := a.prepareStream(&q, in); err != nil {
			return nil, err
		}
		compute = answerStream
	}
	s, err := in.resolve(q)
	if err != nil {
		return nil, err
	}
	out.Question, out.Noun, out.ClusterFile, out.Command = s.q, s.noun(), s.hardware.file, s.command()
	out.Title = fmt.Sprintf("%s on %s", in.title, count(len(s.hardware.Nodes), "machine"))
	err = compute(s, out)
	if err = cmp.Or(in.budget.Err(), err); err != nil {
		return nil, err
	}
	if in.budget.Truncations() > 0 && !q.Stream { // A stream's plan has a note.
		parts := []string{planner.IncompleteComparisons}
		if out.Plan != nil {
			parts = append(parts, out.Plan.CutShort...)
		}
		out.Headline += " " + planner.DescribeIncomplete(parts)
	}
	return out, nil
}

// inputs are the parts of a question that its options share.
type inputs struct {
	model     *cachedModel
	decoder   planner.Model // nil unless the question is about a stream
	title     string
	modelFlag string    // the value of --model
	base      *hardware // nil unless the question starts from a cluster
	budget    *placement.Budget
}

// findModel sets the model of the inputs, or returns the ranges that the checkpoint still needs.
func (a Advisor) findModel(q *Question, in *inputs) (needed []header.Range, err error) {
	file := a.ClusterModel
	switch {
	case q.Checkpoint != nil:
		if file, needed, err = header.FromPartial(*q.Checkpoint, a.Tables); err != nil {
			return nil, explainFileError(err)
		}
		if q.Model, q.ClusterModel = "", ""; file == nil {
			return needed, nil
		}
		file.GPUTables = a.GPUTables
	case q.ClusterModel != "" && file == nil:
		return nil, errors.New("the question names a model of a cluster; choose a published model, or open the link in that cluster's page")
	case q.ClusterModel != "":
		q.Model = ""
	default:
		m, title, err := planner.LookupModel(cmp.Or(q.Model, defaultModel))
		if err != nil {
			return nil, err
		}
		q.Model, q.Format = cmp.Or(q.Model, defaultModel), cmp.Or(q.Format, formatID(m.Defaults(whatif.Tables{DType: "bf16"}).Stored))
		in.model, in.title, in.modelFlag = newCachedModel(m), title, q.Model
		return nil, nil
	}
	in.model, in.title, in.modelFlag = newCachedModel(file), header.ShortName(file.Path), file.Path
	return nil, nil
}

// findBase returns the cluster that a question starts from, or nil.
func (a Advisor) findBase(q Question) (*hardware, error) {
	switch {
	case q.Live && q.ClusterFile != "":
		return nil, errors.New("the question has both live and cluster_file; give one of them")
	case q.Live && a.Live == nil:
		return nil, errors.New("the question starts from a running cluster; start from an example, or open the link in that cluster's page")
	case q.Live && len(a.Live.Nodes) > 0:
		return marshalHardware(*a.Live)
	case q.ClusterFile != "":
		return parseHardware(q.ClusterFile)
	}
	return nil, nil
}

// scenario is a valid question with its defaults, ready to be planned.
type scenario struct {
	*inputs
	q         Question
	hardware  *hardware
	tables    whatif.Tables
	objective placement.Objective
}

// resolve checks a question and fills in its defaults.
func (in *inputs) resolve(q Question) (s *scenario, err error) {
	if len(q.Machines) == 0 && in.base != nil {
		q.Machines = Machines(in.base.Cluster)
	}
	q.Machines = slices.Clone(q.Machines)
	for i := range q.Machines {
		m := &q.Machines[i]
		if m.GPUs = append([]GPU{}, m.GPUs...); !m.Existing {
			m.RAM = cmp.Or(m.RAM, defaultRAM)
		}
		for k, g := range m.GPUs {
			if g.Device == "" {
				continue
			}
			if e, err := catalogue.Lookup(g.Device); err == nil { // buildHardware reports the error
				m.GPUs[k].Device = e.Name
			}
		}
	}
	if in.base == nil {
		q.Network = cmp.Or(q.Network, defaultNetwork)
	}
	q.Precision = cmp.Or(q.Precision, string(kernels.ComfyUI))
	if err := cmp.Or(checkChoice("network", q.Network, networks()), checkChoice("precision", q.Precision, precisions())); err != nil {
		return nil, err
	}
	s = &scenario{inputs: in, q: q}
	if s.hardware, err = buildHardware(q, in.base); err != nil {
		return nil, err
	}
	comfyUI := q.ComfyUI
	if in.base == nil { // the form shows the first machine; a given cluster file stays unchanged
		comfyUI = cmp.Or(comfyUI, q.Machines[0].Name)
	}
	if s.hardware, err = s.hardware.withComfyUI(comfyUI); err != nil {
		return nil, err
	}
	return s, s.resolveRequest()
}

// resolveRequest sets the block tables' workload and format, and the objective.
func (s *scenario) resolveRequest() error {
	q, usual := &s.q, s.model.Usual()
	words, _, err := planner.ParseWorkload(s.model.Defaults(whatif.Tables{Workload: usual.Workload}).Workload)
	if err != nil {
		return err
	}
	q.Width, q.Height, q.Steps = cmp.Or(q.Width, words["width"]), cmp.Or(q.Height, words["height"]), cmp.Or(q.Steps, usual.Steps)
	if words["frames"] > 1 {
		words["frames"] = cmp.Or(q.Frames, words["frames"])
		q.Frames = words["frames"]
	} else {
		q.Frames = 0
	}
	switch {
	case min(q.Width, q.Height) < 1 || max(q.Width, q.Height) > maxSide:
		return fmt.Errorf("the size is %dx%d; width and height must be 1 to %d pixels", q.Width, q.Height, maxSide)
	case q.Frames < 0 || q.Frames > maxFrames:
		return fmt.Errorf("frames is %d; it must be 1 to %d", q.Frames, maxFrames)
	case q.Steps < 1 || q.Steps > maxSteps:
		return fmt.Errorf("steps is %d; it must be 1 to %d", q.Steps, maxSteps)
	case q.TextTokens < 0 || q.TextTokens > maxTokens:
		return fmt.Errorf("text_tokens is %d; it must be 1 to %d", q.TextTokens, maxTokens)
	}
	if q.TextTokens > 0 {
		words["text_tokens"] = q.TextTokens
	}
	words["width"], words["height"] = q.Width, q.Height
	if q.Stream {
		q.Sink, q.Window = cmp.Or(q.Sink, new(words[causal.Sink])), cmp.Or(q.Window, words[causal.Window])
		if words[causal.Sink], words[causal.Window] = *q.Sink, q.Window; min(*q.Sink, q.Window) < 0 {
			return fmt.Errorf("sink is %d and window is %d; neither may be negative", *q.Sink, q.Window)
		}
	}
	s.tables.Workload = planner.FormatWorkload(words)
	if usual.Reference {
		s.tables.Workload += fmt.Sprintf(",ref=%dx%d", q.Width, q.Height)
	}
	var isKnown bool
	if s.tables.Stored, isKnown = blocktable.ParseStored(q.Format); !isKnown && q.Format != "" {
		return fmt.Errorf("format %.40q: want one of %s", q.Format, strings.Join(blocktable.StoredNames(), ", "))
	}
	s.tables = s.model.Defaults(s.tables)
	q.Guidance = cmp.Or(q.Guidance, &usual.Guidance)
	if s.objective.Kind = placement.ObjectiveLatency; *q.Guidance {
		s.objective.Kind = placement.ObjectivePair
	}
	return nil
}

// question returns the question that the scenario's command asks the planner.
func (s *scenario) question() planner.Question {
	c := placement.Constraints{Fit: placement.FitFallback, Numerics: placement.NumericsStable}
	c.SetSplit(placement.SplitAuto)
	source := &planner.Offline{
		Model: s.model, Cluster: s.hardware.Cluster, Constraints: c, NoteNumerics: true, Budget: s.budget,
		Arithmetic: arithmetic.Settings{Precision: kernels.Precision(s.q.Precision)},
	}
	if source.Arithmetic.Precision == kernels.Exact {
		source.Arithmetic.Precision = "" // as a deployment's spec has it
	}
	options := planner.Options{Steps: s.q.Steps, LoaderPrecision: kernels.Precision(s.q.Precision)}
	return planner.Question{Source: source, Tables: s.tables, Objective: s.objective, Usual: s.model.Usual(), Options: options}
}

// place returns the best plan, or nil if the model does not fit.
func (s *scenario) place() (*placement.Plan, error) {
	if err := s.budget.Err(); err != nil {
		return nil, err
	}
	placed, err := s.question().Source.Place(s.tables, s.objective, planner.Limits{}, planner.Brief)
	if err != nil {
		return nil, err
	}
	return placed.Plan, nil
}

// command returns the `distorch plan` command for the scenario's cluster file.
func (s *scenario) command() string {
	stored := ""
	if s.q.Format != "" {
		stored = " --stored " + s.q.Format
	}
	if s.q.Stream {
		return fmt.Sprintf("distorch plan --stream --cluster %s --model %s --causal%s --workload %s --steps %d",
			clusterFileName, quoteArgument(s.modelFlag), stored, s.tables.Workload, s.q.Steps)
	}
	return fmt.Sprintf("distorch plan --cluster %s --model %s%s --precision %s --numerics stable --workload %s --steps %d --objective %s",
		clusterFileName, quoteArgument(s.modelFlag), stored, s.q.Precision, s.tables.Workload, s.q.Steps, s.objective.Format())
}

var plainArgument = regexp.MustCompile(`^[\w./-]+$`)

// quoteArgument quotes text for POSIX shells and PowerShell. These escape quotes differently, so it replaces every
// character that either of them takes for a single quote.
func quoteArgument(text string) string {
	if plainArgument.MatchString(text) {
		return text
	}
	return "'" + strings.Map(func(r rune) rune {
		if r < ' ' || r == '\'' || r >= '\u2018' && r <= '\u201b' {
			return '_'
		}
		return r
	}, text) + "'"
}

func (s *scenario) noun() string {
	if s.q.Frames > 1 {
		return "video"
	}
	return "image"
}

func count(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

// cachedModel remembers a model's block tables, which most options of a question share.
type cachedModel struct {
	planner.Model
	usual  planner.Usual
	tables map[tableKey]cachedTable
	work   map[tableKey]arithmetic.Work
	onGPUs *cachedModel // the result of OnDiscreteGPUs
}

type tableKey struct {
	workload      string
	dtype, stored placement.DType
	stateBits     int
}

func keyOf(t whatif.Tables) tableKey { return tableKey{t.Workload, t.DType, t.Stored, t.StateBits} }

type cachedTable struct {
	model    placement.Model
	inFlight int
}

func newCachedModel(m planner.Model) *cachedModel {
	c := &cachedModel{Model: m, usual: m.Usual(), tables: map[tableKey]cachedTable{}, work: map[tableKey]arithmetic.Work{}}
	c.onGPUs = c
	if other := m.OnDiscreteGPUs(); other != m {
		c.onGPUs = newCachedModel(other)
	}
	return c
}

func (c *cachedModel) OnDiscreteGPUs() planner.Model { return c.onGPUs }

func (c *cachedModel) Usual() planner.Usual { return c.usual }

func (c *cachedModel) Table(t whatif.Tables, size int) (m placement.Model, inFlight int, err error) {
	if hit, ok := c.tables[keyOf(t)]; ok && size == 1 {
		return hit.model, hit.inFlight, nil
	}
	if m, inFlight, err = c.Model.Table(t, size); err == nil && size == 1 {
		c.tables[keyOf(t)] = cachedTable{m, inFlight}
	}
	return m, inFlight, err
}

func (c *cachedModel) Work(t whatif.Tables) (w arithmetic.Work, err error) {
	if hit, ok := c.work[keyOf(t)]; ok {
		return hit, nil
	}
	if w, err = c.Model.Work(t); err == nil {
		c.work[keyOf(t)] = w
	}
	return w, err
}
