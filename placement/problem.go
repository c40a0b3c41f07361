// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"fmt"
	"math"
	"strings"

	"github.com/distorch/distorch/internal/base/devicename"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// Problem holds all inputs of the solver.
type Problem struct {
	Deployment  string  // for messages; the model's name when empty
	Model       Model   // one forward of one branch
	Batches     []Batch // the same model with larger micro-batches, for [ObjectiveBatch]
	Nodes       []Node
	Links       []PeerLink // measured node pairs; with them, the search is not exact
	Groups      []Group
	Objective   Objective
	Constraints Constraints
	// Budget is shared by the copies of a problem, and is not part of its digest. Nil means no limit.
	Budget *Budget `json:"-"`
}

// Batch is the block table of a forward over several requests at once.
type Batch struct {
	Size  int
	Model Model
}

// ObjectiveKind selects the time that a plan minimises.
type ObjectiveKind string

// The objectives. S is the time of one forward through all stages, X that of the busiest stage or link.
const (
	ObjectiveLatency    ObjectiveKind = "latency"    // one forward: S
	ObjectivePair       ObjectiveKind = "pair"       // cond and uncond: S+X in one pipeline, max(S1,S2) in two
	ObjectiveBatch      ObjectiveKind = "batch"      // Size requests: S+(M-1)X in M micro-batches, or divided among replicas
	ObjectiveThroughput ObjectiveKind = "throughput" // a queue: X, or 1/(1/X1+1/X2+...) with replicas
)

// Objective is the time that a plan minimises. The zero value is the latency of one forward.
type Objective struct {
	Kind ObjectiveKind
	Size int // requests per batch; 0 means 1
}

// Numerics is the policy on mixing numerics classes in one plan.
type Numerics string

// The numerics policies, from the most permissive to the strictest.
const (
	// NumericsAny allows every plan.
	NumericsAny Numerics = "any"
	// NumericsTokens is NumericsStable, but also allows sequence-parallel groups whose output differs from one device's.
	NumericsTokens Numerics = "tokens"
	// NumericsStable lets stages differ in their class. A group must be bit-identical to one device, unless the split
	// asks for tensor parallelism.
	NumericsStable Numerics = "stable"
	// NumericsOne keeps all blocks in one class, so that the plan equals one device.
	NumericsOne Numerics = "one"
)

// Fit is the policy for weights that do not fit on their compute device.
type Fit string

// FitFallback offloads such weights to the next slower tier. FitStrict forbids offloading.
const (
	FitFallback Fit = "fallback"
	FitStrict   Fit = "strict"
)

// Constraints restrict the plans that the solver considers.
type Constraints struct {
	Pins     []Pin    // dictate the whole partition; see [ParsePins]
	Exclude  []string // ids or names of nodes, or NODE/DEVICE, that must not be used
	MaxNodes int      // 0 means no limit
	Slots    int      // staging buffers that a stage may have, 1 or 2; 0 means 2
	InFlight int      // forwards held in memory at once; 0 means 1

	MaxPipelines int      // 0 means no limit; 1 forbids replicas and separate pipelines for guidance
	Reserve      Bytes    // minimum memory that stays free on every device
	Numerics     Numerics // empty means NumericsAny
	Fit          Fit      // empty means FitFallback
	MaxDegree    int      // size of a tensor-parallel group; 0 means no limit, and 1 forbids them
	Split        Split    // empty means SplitLayers
	Exchange     Exchange // collective of sequence parallelism; empty allows both rows and heads
	KV           string   // KVInt8 quantises K and V between machines; empty leaves them unchanged
	BitIdentical bool     // forbid groups whose output is not bit-identical to one device's
	Allocation   *Allocation
}

// Allocation is a user's manual assignment for one node: the compute device, and the device that stores each
// block.
type Allocation struct {
	Node    string // id or name
	Compute string // device that runs every block
	Spans   []Span // in block order, covering all blocks
}

// Span is a range of blocks that is stored on one device of the node. The device "cpu" is the node's RAM, and
// "NODE/cpu" is the RAM that another node lends.
type Span struct {
	Device string
	First  int // global block index
	Blocks int
}

// ConstraintError reports a constraint that is out of range or contradicts another.
type ConstraintError struct {
	Problem string
}

func (e *ConstraintError) Error() string { return e.Problem }

func (c Constraints) validate() error {
	if c.MaxNodes < 0 {
		return &ConstraintError{fmt.Sprintf("max nodes is %d: must be 0 (no limit) or more", c.MaxNodes)}
	}
	if c.Slots < 0 || c.Slots > 2 {
		return &ConstraintError{fmt.Sprintf("slots is %d: must be 1 or 2", c.Slots)}
	}
	if c.InFlight < 0 || c.InFlight > 64 {
		return &ConstraintError{fmt.Sprintf("in flight is %d: must be 1 to 64", c.InFlight)}
	}
	if c.MaxPipelines < 0 {
		return &ConstraintError{fmt.Sprintf("max pipelines is %d: must be 0 (as many as help) or more", c.MaxPipelines)}
	}
	if c.MaxDegree < 0 {
		return &ConstraintError{fmt.Sprintf("max degree is %d: must be 0 (no limit) or more", c.MaxDegree)}
	}
	if c.Reserve < 0 || c.Reserve > maxBytes {
		return &ConstraintError{fmt.Sprintf("reserve of %d bytes is out of range", int64(c.Reserve))}
	}
	if n := c.Numerics; n != "" && n != NumericsAny && n != NumericsTokens && n != NumericsStable && n != NumericsOne {
		return &ConstraintError{fmt.Sprintf("numerics %q: want any, tokens, stable or one", n)}
	}
	if f := c.Fit; f != "" && f != FitFallback && f != FitStrict {
		return &ConstraintError{fmt.Sprintf("fit %q: want fallback or strict", f)}
	}
	if s := c.Split; s != "" && s != SplitLayers && s != SplitTokens && !c.requiresTensorParallel() && s != SplitAuto {
		return &ConstraintError{fmt.Sprintf("split %q: want auto, layers, tokens, tensor or sums", s)}
	}
	if x := c.Exchange; x != "" && x != ExchangeRows && x != ExchangeHeads {
		return &ConstraintError{fmt.Sprintf("exchange %q: want rows or heads", x)}
	}
	if err := validKV(&c); err != nil {
		return err
	}
	if len(c.Exclude) > maxNodes {
		return &ConstraintError{fmt.Sprintf("%d excludes: at most %d", len(c.Exclude), maxNodes)}
	}
	return nil
}

func (c Constraints) slots() int {
	if c.Slots == 0 {
		return 2
	}
	return c.Slots
}

func (c Constraints) inFlight() int { return max(c.InFlight, 1) }

func boolInt(b bool) int {
	if b {
		return 1
	}
	return 0
}

func (p Problem) label() string {
	if p.Deployment != "" {
		return "deployment " + p.Deployment
	}
	return "model " + p.Model.Name
}

func (p Problem) validate() error {
	if err := p.Model.Validate(); err != nil {
		return err
	}
	if err := p.Objective.validate(); err != nil {
		return err
	}
	for _, b := range p.Batches {
		if err := b.Model.Validate(); err != nil {
			return err
		}
		if b.Size < 1 || shapeOf(b.Model) != shapeOf(p.Model) || b.Model.Heads != p.Model.Heads || b.Model.ComputeDType != p.Model.ComputeDType {
			return &ModelError{p.Model.Name, "batches", fmt.Sprintf("the table for micro-batches of %d has other blocks, heads or dtype", b.Size)}
		}
	}
	if err := p.Constraints.validate(); err != nil {
		return err
	}
	if err := validateNodes(p.Nodes, p.Model); err != nil {
		return err
	}
	return p.validateLinks()
}

// LinkError reports an invalid link or group.
type LinkError struct{ Problem string }

func (e *LinkError) Error() string { return e.Problem }

// validateLinks checks the rates and latencies of links and groups. They may name unknown nodes, because a node
// may have left the cluster.
func (p Problem) validateLinks() error {
	check := func(what string, rate, latency float64) error {
		if !(rate >= minRate && (rate <= maxRate || math.IsInf(rate, 1))) {
			return &LinkError{fmt.Sprintf("%s: %g bytes/s: must be %g to %g", what, rate, float64(minRate), float64(maxRate))}
		}
		if !(latency >= 0 && latency <= 60) {
			return &LinkError{fmt.Sprintf("%s: a latency of %g s: must be 0 to 60", what, latency)}
		}
		return nil
	}
	for _, l := range p.Links {
		if err := check(fmt.Sprintf("link %s to %s", l.From, l.To), l.BytesPerSecond, l.Latency); err != nil {
			return err
		}
	}
	in := map[GroupKind]map[NodeID]string{GroupRack: {}, GroupIsland: {}}
	for _, g := range p.Groups {
		if in[g.Kind] == nil {
			return &LinkError{fmt.Sprintf("group %s: kind %q: want rack or island", g.Name, g.Kind)}
		}
		if err := check(fmt.Sprintf("%s %s", g.Kind, g.Name), g.BytesPerSecond, g.Latency); err != nil {
			return err
		}
		for _, id := range g.Nodes {
			if other, ok := in[g.Kind][id]; ok {
				return &LinkError{fmt.Sprintf("node %s is in two %ss, %s and %s", id, g.Kind, other, g.Name)}
			}
			in[g.Kind][id] = g.Name
		}
	}
	return nil
}

// UnknownNodeError is a reference to a node that the cluster does not have.
type UnknownNodeError struct {
	Where, Node string
	Known       []string
}

func (e *UnknownNodeError) Error() string {
	return fmt.Sprintf("%s names node %q, which is not in the cluster (it has %s)", e.Where, e.Node, strings.Join(e.Known, ", "))
}

// find returns the index of the node with this id, or else with this name.
func find(nodes []Node, ref string) (int, bool) {
	for i, n := range nodes {
		if string(n.ID) == ref {
			return i, true
		}
	}
	at := -1
	for i, n := range nodes {
		if n.Name != ref || ref == "" {
			continue
		}
		if at >= 0 {
			return -1, false
		}
		at = i
	}
	return at, at >= 0
}

// lookup is like find, but returns an error that lists the known nodes.
func lookup(nodes []Node, where, ref string) (int, error) {
	if i, ok := find(nodes, ref); ok {
		return i, nil
	}
	known := plaintext.First(nodes, 8, func(n Node) string { return n.Label() })
	return -1, &UnknownNodeError{Where: where, Node: ref, Known: known}
}

// eligible returns, for each node, the reason that excludes it before any cost is considered. The reason is zero
// for a usable node.
func (p Problem) eligible(nodes []Node, m Model) []Reason {
	excluded := make([]bool, len(nodes))
	for _, ref := range p.Constraints.Exclude {
		if i, ok := find(nodes, ref); ok {
			excluded[i] = true
		}
	}
	out := make([]Reason, len(nodes))
	for i := range nodes {
		n := &nodes[i]
		switch {
		case n.Rejected.Kind != "":
			out[i] = n.Rejected
		case excluded[i]:
			out[i] = Reason{ReasonExcluded, "by constraint"}
		case !n.HasModel:
			out[i] = Reason{ReasonNoFile, fmt.Sprintf("no file of model %s in its models.dirs", p.Model.Name)}
		case n.cpu() == nil && len(n.gpus()) == 0:
			out[i] = Reason{ReasonNoDevice, "it has no device that computes"}
		case len(n.computing(m)) == 0:
			var names []string
			for _, d := range n.Devices {
				names = append(names, d.ID)
			}
			out[i] = Reason{ReasonDType, fmt.Sprintf("device %s has no measured rate for %s", strings.Join(names, ", "), m.ComputeDType)}
		}
	}
	return out
}

// strayExcludes returns a note for each exclude that matches no node. The node may have left, or its name may be
// misspelt.
func (p Problem) strayExcludes(nodes []Node) []string {
	var out []string
	for _, ref := range p.Constraints.Exclude {
		node, _ := devicename.Split(ref)
		if _, ok := find(nodes, node); !ok {
			out = append(out, fmt.Sprintf("exclude %q matches no node", ref))
		}
	}
	return out
}
