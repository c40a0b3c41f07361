// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// InfeasibleError reports that no partition fits, how much memory is missing, and which changes would help.
type InfeasibleError struct {
	Label     string   // "deployment flux"
	Needs     Bytes    // size of all weights in their stored format
	Offers    []Offer  // usable nodes, largest first
	Total     Bytes    // sum of Offers
	Short     Bytes    // extra memory on ShortNode that would be enough
	ShortNode string   // empty if no node can be used
	Why       string   // set if the sum of the offers is not the cause
	Unusable  []Unused // nodes that cannot be used
	Advice    []string // changes, each of which is enough by itself

	// Working is the memory that a device needs beside the weights, and Largest the most that a device has free. Both
	// are 0 unless the request's size is the cause.
	Working, Largest Bytes
	// LargestSize describes the largest request that fits. The caller may set it, because a problem has only one size.
	LargestSize string
}

// Offer is the memory that a node has for weights, after its reserve, staging buffer and scratch.
type Offer struct {
	Node  NodeID
	Name  string
	Bytes Bytes
}

const maxNamed = 8

func (e *InfeasibleError) Error() string {
	if len(e.Offers) == 0 && len(e.Unusable) > 0 {
		return e.unusable()
	}
	var b strings.Builder
	b.WriteString(e.Label + ": " + e.describeShortage())
	if e.Why != "" {
		b.WriteString(", but " + e.Why)
	}
	for i, u := range e.Unusable {
		if i == maxNamed {
			fmt.Fprintf(&b, "; %d more cannot be used", len(e.Unusable)-i)
			break
		}
		fmt.Fprintf(&b, "; %s cannot be used (%s)", u.Name, u.Reason)
	}
	if len(e.Advice) > 0 {
		b.WriteString("; " + joinOr(e.Advice))
	}
	if e.ShortNode != "" && e.Short > 0 {
		fmt.Fprintf(&b, " (%s more on %s would do)", e.Short, e.ShortNode)
	}
	return b.String()
}

// describeShortage compares the memory that the model needs with the memory of the nodes.
func (e *InfeasibleError) describeShortage() string {
	if e.Working > 0 {
		text := fmt.Sprintf("this size is too large: a device needs %s for it beside the weights, and the largest has %s free", e.Working, e.Largest)
		if e.LargestSize != "" {
			text += "; the largest size that fits is " + e.LargestSize
		}
		return text
	}
	needUnit, needDiv := bytesize.Scale(float64(cmp.Or(e.Needs, e.Total)), 1000, bytesize.Giga) // a larger unit could round the need to 0.0
	unit, div := bytesize.Scale(float64(max(e.Needs, e.Total)), 1000, bytesize.Giga)
	show := func(b Bytes) string { return fmt.Sprintf("%.1f", float64(b)/div) }
	text := fmt.Sprintf("needs %.1f %s, nodes offer %s %s", float64(e.Needs)/needDiv, needUnit, show(e.Total), unit)
	if len(e.Offers) == 0 {
		return text
	}
	parts := plaintext.First(e.Offers, maxNamed, func(o Offer) string {
		if unit != needUnit { // The total's unit could round a useful offer to 0.0.
			return o.Name + ": " + o.Bytes.String()
		}
		return o.Name + ": " + show(o.Bytes)
	})
	return text + " (" + strings.Join(parts, ", ") + ")"
}

// unusable returns the message for the case that every node is excluded, so that sizes do not matter.
func (e *InfeasibleError) unusable() string {
	parts := (&Plan{Unused: e.Unusable}).unusedLines()
	if len(parts) > maxNamed {
		parts = append(parts[:maxNamed], fmt.Sprintf("%d more reasons", len(parts)-maxNamed))
	}
	text := e.Label + ": no node can be used: " + strings.Join(parts, ", ")
	if len(e.Advice) > 0 {
		text += "; " + joinOr(e.Advice)
	}
	return text
}

func joinOr(items []string) string {
	if len(items) < 2 {
		return strings.Join(items, "")
	}
	return strings.Join(items[:len(items)-1], ", ") + " or " + items[len(items)-1]
}

// workingMemory returns the memory that a compute device needs in addition to the weights.
func (f *searchSpace) workingMemory() Bytes {
	var scratch, slot Bytes
	for _, r := range f.model.Runs {
		scratch, slot = max(scratch, r.Block.Scratch), max(slot, r.Block.Staging)
	}
	return slot + scratch*Bytes(f.problem.Constraints.inFlight())
}

// offer returns the bytes of weights that node i can hold. That is the larger of the memory of its connected
// devices together, and the memory of one device with its offload tiers other than the disk.
func (f *searchSpace) offer(i int) Bytes {
	m, c, need := f.model, f.problem.Constraints, f.workingMemory()
	var together, one Bytes
	for _, d := range f.nodes[i].computing(m) {
		space := max(0, d.available(c)-need)
		tiers := space
		if c.Fit != FitStrict && space > 0 {
			for _, s := range f.singleDevice(i, d).sources {
				if s.kind != TierDisk {
					tiers += s.capacity
				}
			}
		}
		one = max(one, tiers)
		if d.Peer > 0 {
			together += space
		}
	}
	return max(one, together)
}

// resident returns the memory for weights on the largest device of node i, without offload tiers.
func (f *searchSpace) resident(i int) (maximum Bytes) {
	for _, d := range f.nodes[i].computing(f.model) {
		maximum = max(maximum, d.available(f.problem.Constraints)-f.workingMemory())
	}
	return maximum
}

// candidateNodes returns the nodes that can hold blocks, or could with more memory.
func (f *searchSpace) candidateNodes() []int {
	var out []int
	for i := range f.nodes {
		if !f.lostNodes[i] && (f.barred[i].Kind == "" || f.barred[i].Kind == ReasonMemory) {
			out = append(out, i)
		}
	}
	return out
}

// NewInfeasibleError returns the error that Place would return if no partition of the problem fitted. It is for callers that
// find that a plan needs more memory than there is.
func NewInfeasibleError(p Problem) *InfeasibleError { return newSolver(p).space.infeasible() }

func (f *searchSpace) infeasible() *InfeasibleError {
	p := f.problem
	nodes := f.candidateNodes()
	e := f.fillOffers(nodes)
	if len(nodes) == 0 {
		e.Why = "no node can be used"
	}
	hosts := f.capacities(nodes)
	if p.Constraints.requiresGroups() && f.fitsWhen(layered) {
		why, advice := unshared(p)
		e.Why, e.Advice = "nobody can share it: "+why, append(advice, "let the planner choose (split auto)")
		e.Short, e.ShortNode = 0, ""
		return e
	}
	if p.Constraints.requiresGroups() { // one node's shortfall is irrelevant if groups are required
		e.Short, e.ShortNode = 0, ""
	}
	if limit := p.Constraints.MaxNodes; limit > 0 && f.fits(hosts, 0) {
		minimum := f.minHosts(hosts, len(hosts), true)
		e.Why = fmt.Sprintf("it takes %d nodes and max nodes is %d", minimum, limit)
		e.Advice = append(e.Advice, fmt.Sprintf("allow %d nodes", minimum))
	} else if p.Constraints.Numerics == NumericsOne && f.fits(hosts, limit) {
		e.Why = "no numerics class has room for all blocks"
		e.Advice = append(e.Advice, "allow unlike classes (numerics any)")
	} else if e.Why == "" && p.Model.cacheBytes() > 0 {
		e.Why = fmt.Sprintf("its caches for %s need another %s on the devices that compute", p.Model.Caches.Size, p.Model.cacheBytes())
		e.Advice = append(e.Advice, p.Model.Caches.Advice)
	} else if working, largest := f.workingMemory(), f.largestDevice(nodes); e.Why == "" && e.isCausedBySize(working, largest) {
		e.Working, e.Largest = working, largest
		e.Advice = append(e.Advice, "make a smaller picture or fewer frames")
		e.Advice = append(e.Advice, f.shardAdvice()...)
	} else if e.Why == "" && e.Total >= e.Needs {
		e.Why = fmt.Sprintf("no cut into whole blocks of up to %s fits", f.largestBlock())
	}
	f.advise(e, hosts)
	return e
}

// isCausedBySize reports whether the working memory is the main cause of a refusal, rather than the weights.
func (e *InfeasibleError) isCausedBySize(working, largestDevice Bytes) bool {
	return working > 0 && (e.Total == 0 || working > largestDevice/2 && working > e.Needs/4)
}

// largestDevice returns the most memory that a compute device of these nodes has available.
func (f *searchSpace) largestDevice(nodes []int) (maximum Bytes) {
	for _, i := range nodes {
		for _, d := range f.nodes[i].computing(f.model) {
			maximum = max(maximum, d.available(f.problem.Constraints))
		}
	}
	return maximum
}

func (f *searchSpace) largestBlock() Bytes {
	var w Bytes
	for _, r := range f.problem.Model.Runs {
		w = max(w, r.Block.Weights)
	}
	return w
}

// fillOffers records how much memory each node offers.
func (f *searchSpace) fillOffers(nodes []int) *InfeasibleError {
	p := f.problem
	e := &InfeasibleError{Label: p.label(), Needs: p.Model.Weights()}
	for _, i := range nodes {
		o := f.offer(i)
		e.Offers = append(e.Offers, Offer{f.nodes[i].ID, f.offering(i), o})
		e.Total += o
	}
	slices.SortStableFunc(e.Offers, func(a, b Offer) int { return cmp.Compare(b.Bytes, a.Bytes) })
	for i, r := range f.barred {
		if r.Kind != "" && r.Kind != ReasonMemory {
			e.Unusable = append(e.Unusable, Unused{f.nodes[i].ID, f.nodes[i].Label(), r})
		}
	}
	var at int
	if e.Short, at = f.shortfall(nodes); at >= 0 {
		e.ShortNode = f.nodes[at].Label()
	}
	return e
}

// advise lists the single changes that it has verified to make the model fit. It also advises more memory, which
// always helps.
func (f *searchSpace) advise(e *InfeasibleError, hosts []capacity) {
	p := f.problem
	s, limit := shapeOf(f.model), p.Constraints.MaxNodes
	for i, r := range f.barred {
		if (r.Kind != ReasonNoFile && r.Kind != ReasonExcluded) || f.lostNodes[i] || len(e.Advice) > 3 || len(f.nodes[i].computing(f.model)) == 0 {
			continue
		}
		if !f.fits(append(slices.Clone(hosts), newTable(s, f.nodeConfigs(i, f.model.maxBoundary())).capacity(s)), limit) {
			continue
		}
		if r.Kind == ReasonNoFile {
			e.Advice = append(e.Advice, "copy the file to "+f.nodes[i].Label())
		} else {
			e.Advice = append(e.Advice, "stop excluding "+f.nodes[i].Label())
		}
	}
	switch {
	case len(e.Offers) > 0 && (e.Total == 0 || e.Working > e.Largest || p.Model.cacheBytes() > 0): // a donor holds weights, but no working memory
		e.Advice = append(e.Advice, "add a device with more memory")
	case len(e.Offers) > 0 || len(e.Unusable) == 0:
		e.Advice = append(e.Advice, "add a donor")
	}
	if p.Constraints.Fit == FitStrict && f.fitsWhen(func(p *Problem) { p.Constraints.Fit = FitFallback }) {
		e.Advice = append(e.Advice, "let weights be streamed (fit fallback)")
	}
	if p.Constraints.inFlight() > 1 && f.fitsWhen(func(p *Problem) { p.Constraints.InFlight = 1 }) {
		e.Advice = append(e.Advice, "keep one forward in flight")
	}
	if eight, ok := p.Model.eightBit(); ok && f.fitsWhen(func(p *Problem) { p.Model = eight }) {
		e.Advice = append(e.Advice, "use fp8")
	}
}

// fitsWhen reports whether the remaining nodes would hold the model after a change.
func (f *searchSpace) fitsWhen(change func(*Problem)) bool {
	p := f.problem
	change(&p)
	g := newPricedSearchSpace(p, f.nodes, p.Model.folded(true))
	g.lostNodes = f.lostNodes
	return g.holdsModel(g.candidateNodes())
}

// layered changes a problem so that it requires no groups.
func layered(p *Problem) { p.Constraints.Split = SplitLayers }

// eightBit returns the model with one byte per weight, dequantised into a staging slot. It returns false unless
// the model is stored in f32, f16 or bf16.
func (m Model) eightBit() (Model, bool) {
	width := map[DType]Bytes{"f32": 4, "f16": 2, "bf16": 2}[m.StoredDType]
	if width == 0 {
		return m, false
	}
	shrink := func(c Cost) Cost {
		c.Staging = max(c.Staging, c.Weights)
		c.Weights = (c.Weights + width - 1) / width
		c.DequantiseBytes = c.Weights
		return c
	}
	m.Runs = slices.Clone(m.Runs)
	for i := range m.Runs {
		m.Runs[i].Block = shrink(m.Runs[i].Block)
	}
	m.Head, m.Tail = shrink(m.Head), shrink(m.Tail)
	return m, true
}

// StageTooLargeError reports that a stage of a given partition does not fit on its node.
type StageTooLargeError struct {
	Label  string
	Stage  Stage  // its Peak is the need with at most one staging slot
	Advice string // the alternative to freeing memory; empty selects "pin fewer blocks to it"
}

func (e *StageTooLargeError) Error() string {
	s := e.Stage
	where := s.Name
	if s.Device != "" && s.Device != "cpu" {
		where += "/" + s.Device
	}
	return fmt.Sprintf("%s: blocks %d-%d need %s on %s, which offers %s: %s or free %s", e.Label, s.First, s.First+s.Blocks-1, s.Peak, where, max(0, s.Available), cmp.Or(e.Advice, "pin fewer blocks to it"), s.Peak-s.Available)
}

// explainShort records in l why the remaining nodes cannot take over.
func (f *searchSpace) explainShort(l *Loss) {
	p := f.problem
	nodes := f.candidateNodes()
	limit := p.Constraints.MaxNodes
	switch {
	case len(nodes) == 0:
		l.Why = "no other node can be used"
	case p.Constraints.requiresGroups() && f.fitsWhen(layered):
		l.Why = "the others cannot share it"
	case limit > 0 && f.fits(f.capacities(nodes), 0):
		l.Why = fmt.Sprintf("the others fit it only on more than %d nodes", limit)
	case p.Constraints.Numerics == NumericsOne && f.fits(f.capacities(nodes), limit):
		l.Why = "the others have no numerics class with room for all blocks"
	default:
		l.Short, _ = f.shortfall(nodes)
	}
}

// offering returns a node's label, followed by the device's id if a single GPU computes.
func (f *searchSpace) offering(i int) string {
	if d := f.nodes[i].computing(f.model); len(d) == 1 && d[0].Kind == KindGPU {
		return f.nodes[i].Label() + "/" + d[0].ID
	}
	return f.nodes[i].Label()
}
