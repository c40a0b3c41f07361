// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advisor

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/catalogue"
	"github.com/distorch/distorch/placement/planner"
)

// Suggestions name these GPUs, which are on sale, and the GPU that the user already has.
const (
	midrangeGPU = "rtx5070ti"
	highEndGPU  = "rtx5090"
)

const maxUpgrades = 6

// try forecasts an option, and returns its plan. An option that is invalid for this model does not fit.
func (s *scenario) try(o *Option, base *placement.Plan) (*placement.Plan, error) {
	changed, err := s.resolve(o.Question)
	if err != nil {
		return nil, s.budget.Err()
	}
	plan, err := changed.place()
	if plan == nil || err != nil {
		return nil, s.budget.Err()
	}
	o.Question, o.Fits, o.StepSeconds, o.ImageSeconds = changed.q, true, plan.StepSeconds, float64(s.q.Steps)*plan.StepSeconds
	if base != nil {
		o.Saved = 1 - plan.StepSeconds/base.StepSeconds
	}
	return plan, nil
}

// answerNetworks forecasts each network, and names the slowest one that beats a single machine.
func answerNetworks(s *scenario, out *Answer) error {
	base, err := s.place()
	if out.Fits = base != nil; err != nil {
		return err
	}
	if len(s.hardware.Nodes) < 2 {
		out.Headline = "The network does not matter with one machine."
		return nil
	}
	var firstGain string
	best := 0.0
	for _, network := range networks() {
		o := s.withNetwork(network)
		plan, err := s.try(&o, base)
		if err != nil {
			return err
		}
		out.Options = append(out.Options, o)
		if plan == nil {
			continue
		}
		best = min(cmp.Or(best, o.StepSeconds), o.StepSeconds)
		if firstGain == "" && plan.Single.Fits && len(planner.Nodes(plan)) > 1 && o.StepSeconds <= (1-minSaving)*plan.Single.StepSeconds {
			firstGain = fmt.Sprintf("%s is the slowest network that pays: a step takes %.0f %% less time than on one machine. ", network.Label, 100*(1-o.StepSeconds/plan.Single.StepSeconds))
		}
	}
	switch enough := slices.IndexFunc(out.Options, func(o Option) bool { return o.Fits && (1-minSaving)*o.StepSeconds <= best }); {
	case enough < 0:
		out.Headline = "The model does not fit with any network."
	case enough == 0 && firstGain != "":
		out.Headline = fmt.Sprintf("%s is enough. A faster network does not speed up one %s.", out.Options[0].Title, s.noun())
	case enough == 0:
		out.Headline = fmt.Sprintf("A faster network does not speed up one %s.", s.noun())
	case enough == len(out.Options)-1:
		out.Headline = fmt.Sprintf("%s%s is the fastest.", firstGain, out.Options[enough].Title)
	default:
		out.Headline = fmt.Sprintf("%sMore than %s gains almost nothing.", firstGain, out.Options[enough].Title)
	}
	return nil
}

// answerUpgrades forecasts changes that a user can buy or choose, and keeps those that save the most time.
func answerUpgrades(s *scenario, out *Answer) error {
	base, err := s.place()
	if out.Fits = base != nil; err != nil || base == nil {
		out.Headline = doesNotFit
		return err
	}
	for _, series := range s.upgradeSeries() {
		previous := base.StepSeconds
		for _, o := range series {
			if _, err := s.try(&o, base); err != nil {
				return err
			}
			if o.Fits && o.StepSeconds <= (1-minSaving)*previous {
				out.Options, previous = append(out.Options, o), o.StepSeconds
			}
		}
	}
	slices.SortStableFunc(out.Options, func(a, b Option) int { return cmp.Compare(a.StepSeconds, b.StepSeconds) })
	for i := len(out.Options) - 1; i > 0 && len(out.Options) > maxUpgrades; i-- { // each kind keeps its best option
		if slices.ContainsFunc(out.Options[:i], func(o Option) bool { return o.Kind == out.Options[i].Kind }) {
			out.Options = slices.Delete(out.Options, i, i+1)
		}
	}
	out.Headline = fmt.Sprintf("No common upgrade speeds up one %s by more than %.0f %%.", s.noun(), 100*minSaving)
	if len(out.Options) > 0 {
		out.Headline = fmt.Sprintf("%s would help most: a step takes %.0f %% less time.", out.Options[0].Title, 100*out.Options[0].Saved)
	}
	return nil
}

// upgradeSeries returns series of options, each from cheap to expensive. An option is worth listing only if it beats
// the cheaper ones of its series.
func (s *scenario) upgradeSeries() [][]Option {
	var faster, machines, precision []Option
	for _, network := range networks() {
		if len(s.hardware.Nodes) > 1 && network.ID != "wifi6" && network.ID != s.q.Network {
			o := s.withNetwork(network)
			o.Title = network.Label + " between all machines"
			faster = append(faster, o)
		}
	}
	own := s.fastestCatalogueGPU()
	machines = append(machines, s.withMachine(own))
	if s.q.Network != "" && slices.IndexFunc(networks(), s.isCurrentNetwork) < slices.IndexFunc(networks(), func(c Choice) bool { return c.ID == "10gbps" }) {
		o := s.withMachine(own)
		o.Question.Network, o.Title, o.Detail = "10gbps", o.Title+", and 10 Gbit/s", "With a faster network between all machines"
		machines = append(machines, o)
	}
	if s.q.Precision != string(kernels.Fastest) {
		o := Option{Kind: "precision", Value: string(kernels.Fastest), Title: "Switching precision to Fastest", Detail: "Costs nothing, but changes the output slightly", Question: s.q}
		o.Question.Precision = o.Value
		precision = append(precision, o)
	}
	return [][]Option{faster, machines, s.withAddedGPU(own), s.withReplacedGPU(midrangeGPU, highEndGPU), s.withMoreRAM(), s.withSmallerFormats(), precision}
}

// findFixes returns the first option of each series with which the model fits. Changes that cost nothing come first.
func (s *scenario) findFixes() (fixes []Option, err error) {
	fixes = []Option{}
	for _, series := range [][]Option{
		s.withSmallerFormats(), s.withSmallerSizes(), s.withMoreRAM(), s.withReplacedGPU(midrangeGPU, highEndGPU), {s.withMachine(midrangeGPU), s.withMachine(highEndGPU)},
	} {
		for _, o := range series {
			if _, err := s.try(&o, nil); err != nil {
				return fixes, err
			}
			if o.Fits {
				fixes = append(fixes, o)
				break
			}
		}
	}
	return fixes, nil
}

func (s *scenario) isCurrentNetwork(c Choice) bool { return c.ID == s.q.Network }

func (s *scenario) withNetwork(network Choice) Option {
	o := Option{Kind: "network", Value: network.ID, Title: network.Label, Detail: network.Detail, Current: s.isCurrentNetwork(network), Question: s.q}
	o.Question.Network = network.ID
	return o
}

// editableQuestion returns a copy of the question whose machines and GPUs may be changed.
func (s *scenario) editableQuestion() Question {
	q := s.q
	q.Machines = slices.Clone(q.Machines)
	for i := range q.Machines {
		q.Machines[i].GPUs = slices.Clone(q.Machines[i].GPUs)
	}
	return q
}

// describeGPU returns the label of a GPU of the catalogue, and its memory as text.
func describeGPU(id string) (label, memory string) {
	e, _ := catalogue.Lookup(id) // the id comes from the catalogue
	return shortTitle(e.Title), fmt.Sprintf("%.0f GiB", float64(e.Memory)/gib)
}

func (s *scenario) withMachine(gpu string) Option {
	q, name := s.editableQuestion(), ""
	for i := len(q.Machines) + 1; name == "" || s.hardware.node(name) != nil || s.base.node(name) != nil; i++ {
		name = "pc-" + strconv.Itoa(i)
	}
	const ram = 64
	q.Machines = append(q.Machines, Machine{Name: name, GPUs: []GPU{{Device: gpu}}, RAM: ram * gib})
	label, _ := describeGPU(gpu)
	return Option{Kind: "add_machine", Value: gpu, Machine: name, Title: "Another machine with one " + label, Detail: fmt.Sprintf("With %d GiB of RAM, on the same network", ram), Question: q}
}

// rankedDevice is a device with its place in the question.
type rankedDevice struct {
	placement.Device
	machine, index int
}

// peakRate returns a device's highest rate of matrix products, in FLOP/s.
func peakRate(d placement.Device) (rate float64) {
	for _, r := range d.Rates {
		rate = max(rate, r.Linear)
	}
	return rate
}

// rankDevices returns the devices of the question, the fastest first.
func (s *scenario) rankDevices() (out []rankedDevice) {
	for i, m := range s.q.Machines {
		if n := s.hardware.node(m.Name); n != nil && len(n.Devices) == len(m.GPUs) {
			for k, d := range n.Devices {
				out = append(out, rankedDevice{d, i, k})
			}
		}
	}
	slices.SortStableFunc(out, func(a, b rankedDevice) int { return cmp.Compare(peakRate(b.Device), peakRate(a.Device)) })
	return out
}

// fastestCatalogueGPU returns the id of the user's fastest GPU that the catalogue has, or else a midrange one.
func (s *scenario) fastestCatalogueGPU() string {
	for _, d := range s.rankDevices() {
		if e, err := catalogue.Lookup(d.Model); err == nil && e.Kind == placement.KindGPU {
			return e.Name
		}
	}
	return midrangeGPU
}

// withAddedGPU adds a GPU to the machine of the fastest device.
func (s *scenario) withAddedGPU(gpu string) []Option {
	devices := s.rankDevices()
	if len(devices) == 0 {
		return nil
	}
	q := s.editableQuestion()
	m := &q.Machines[devices[0].machine]
	m.GPUs = append(m.GPUs, GPU{Device: gpu})
	label, _ := describeGPU(gpu)
	return []Option{{Kind: "add_gpu", Value: gpu, Machine: m.Name, Title: fmt.Sprintf("One more GPU in %s: %s", m.Name, label), Detail: "Needs a free PCIe x16 slot and enough power", Question: q}}
}

// withReplacedGPU replaces the slowest GPU with each of the given ones that is faster or larger.
func (s *scenario) withReplacedGPU(gpus ...string) (out []Option) {
	devices := slices.DeleteFunc(s.rankDevices(), func(d rankedDevice) bool { return d.Kind != placement.KindGPU })
	if len(devices) == 0 {
		return nil
	}
	old := devices[len(devices)-1]
	for _, gpu := range gpus {
		d, err := buildDevice(GPU{Device: gpu}, nil)
		if err != nil || peakRate(d) <= peakRate(old.Device) && d.Allocatable <= old.Allocatable {
			continue
		}
		q := s.editableQuestion()
		m := &q.Machines[old.machine]
		m.GPUs[old.index] = GPU{Device: gpu}
		label, memory := describeGPU(gpu)
		out = append(out, Option{
			Kind: "replace_gpu", Value: gpu, Machine: m.Name, Question: q,
			Title: fmt.Sprintf("An %s in %s", label, m.Name), Detail: fmt.Sprintf("With %s, instead of its %s", memory, deviceLabel(old.Device)),
		})
	}
	return out
}

// withMoreRAM raises the RAM of all machines to each common size.
func (s *scenario) withMoreRAM() (out []Option) {
	for _, size := range []int64{32, 64, 128} {
		q := s.editableQuestion()
		var names []string
		for i := range q.Machines {
			// An existing machine states its RAM without the reserve, so only a much larger size is an upgrade.
			if m := &q.Machines[i]; m.RAM > 0 && m.RAM <= size*gib*3/4 {
				m.RAM, names = size*gib, append(names, m.Name)
			}
		}
		o := Option{Kind: "ram", Value: strconv.FormatInt(size, 10), Title: fmt.Sprintf("%d GiB of RAM in %s", size, planner.ListNames(names)), Detail: "Holds the weights that do not fit on the GPU", Question: q}
		if len(names) == 1 {
			o.Machine = names[0]
		}
		if len(names) > 0 {
			out = append(out, o)
		}
	}
	return out
}

// withSmallerFormats returns the common formats that have fewer bytes than the question's, the largest first.
func (s *scenario) withSmallerFormats() (out []Option) {
	current, _, err := s.model.Table(s.tables, 1)
	for _, format := range formats() {
		if err != nil || !slices.Contains([]string{"fp8", "q4_k"}, format.ID) {
			continue
		}
		o := Option{Kind: "format", Value: format.ID, Title: "The model in " + format.Label, Detail: "Costs nothing, but changes the output", Question: s.q}
		o.Question.Format = format.ID
		changed := scenario{inputs: s.inputs, q: o.Question}
		if changed.resolveRequest() != nil {
			continue
		}
		if m, _, err := s.model.Table(changed.tables, 1); err == nil && m.Weights() < current.Weights()/10*9 {
			out = append(out, o)
		}
	}
	return out
}

// withSmallerSizes shrinks width and height in steps, to multiples of 64 pixels, which all models accept.
func (s *scenario) withSmallerSizes() (out []Option) {
	const unit, smallest = 64, 256
	for _, eighths := range []int64{7, 6, 5, 4, 3, 2, 1} {
		q := s.q
		q.Width, q.Height = q.Width*eighths/8/unit*unit, q.Height*eighths/8/unit*unit
		if size := fmt.Sprintf("%dx%d", q.Width, q.Height); min(q.Width, q.Height) >= smallest {
			out = append(out, Option{Kind: "size", Value: size, Title: "A size of " + size, Detail: "Needs less working memory", Question: q})
		}
	}
	return out
}
