// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/placement"
)

// TestDecisions runs the golden decision tables; refresh them with -rewrite.
//
//	node NAME memory=GB [load=GB/s] [incarnation=I] [id=ID] [protocol=A-B] [op-set=N] [linear=RATE] [copies] [file=no|copied] [overhead=GB] [unmeasured] [class=C] [single]: single ones run plans of one pipeline alone
//	cordon NAME [drain], uncordon NAME
//	gone NAME, fail NAME deployment=D message=(words) [epoch=N] [file=F] [copying=M]
//	lift NAME: the quarantines for its failures end
//	blame NAME [peer=B] [copying=M] [why=(words)]: its process, or its way to another's, is to blame, or nobody gives it M; cleared NAME
//	coming NAME seconds=S [sure|own]: it may register soon; came NAME
//	copy NODE model=M [content=C] [file=F] [sums=S]: what is known of its file; without content nothing
//	correct NAME: this build makes another graph of the model
//	deploy NAME model=M [objective=O] [dtype=T] [size=N] [pins=(a:0:20,b:20:37)] [exclude=(a,b)], undeploy NAME
//	step: prints the effects and applies them; again: must be nothing (checked after each step)
func TestDecisions(t *testing.T) {
	t.Parallel()
	datadriven.Walk(t, "testdata/decisions", func(t *testing.T, path string) {
		c := newCluster()
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			switch d.Cmd {
			case "step":
				return show(c.step(t))
			case "change":
				for line := range strings.SplitSeq(d.Input, "\n") {
					c.change(t, line)
				}
				return ""
			}
			t.Fatalf("unknown command %s", d.Cmd)
			return ""
		})
	})
}

func (c *cluster) change(t *testing.T, line string) {
	cmd, args, err := datadriven.ParseLine(line)
	if err != nil || len(args) == 0 {
		t.Fatalf("%q: %v", line, err)
	}
	name, options := args[0].Key, args[1:]
	switch cmd {
	case "node":
		c.changeNode(t, name, options)
	case "cordon", "uncordon":
		n := c.find(name)
		n.Cordoned, n.Drained = cmd == "cordon", len(options) > 0
	case "gone":
		c.drop(name)
	case "undeploy":
		c.undeploy(name)
	case "deploy":
		c.deploy(specOf(t, name, options))
	case "fail":
		c.fail(t, name, options)
	case "copy":
		c.copy(t, name, options)
	case "correct":
		c.correct(name)
	case "blame":
		c.reportSuspect(name, options)
	case "lift":
		c.lift(name)
	case "cleared":
		c.snapshot.Blames = slices.DeleteFunc(c.snapshot.Blames, func(b Blame) bool { return b.Node == "n-"+name })
	case "coming":
		n := Coming{Node: "n-" + name}
		for _, o := range options {
			switch o.Key {
			case "sure":
				n.Sure = true
			case "own":
				n.Sure, n.Own = true, true
			default:
				n.Seconds = number(t, o.Vals[0])
			}
		}
		c.snapshot.Coming = append(c.snapshot.Coming, n)
	case "came":
		c.snapshot.Coming = slices.DeleteFunc(c.snapshot.Coming, func(n Coming) bool { return n.Node == "n-"+name })
	default:
		t.Fatalf("unknown change %q", line)
	}
}

func (c *cluster) lift(name string) {
	for _, p := range c.snapshot.Plans {
		for i := range p.Barred {
			p.Barred[i].Lifted = p.Barred[i].Lifted || p.Barred[i].Name == name
		}
	}
	for i, o := range c.snapshot.Observed {
		c.snapshot.Observed[i].Lifted = o.Lifted || o.Node == "n-"+name
	}
}

func (c *cluster) reportSuspect(name string, options []datadriven.CmdArg) {
	b := Blame{Node: "n-" + name, Incarnation: c.find(name).Incarnation, Why: "it does not answer"}
	for _, o := range options {
		switch o.Key {
		case "peer":
			b.Peer, b.PeerIncarnation = "n-"+o.Vals[0], c.find(o.Vals[0]).Incarnation
		case "copying":
			b.Peer = "id-" + o.Vals[0]
		default:
			b.Why = strings.Join(o.Vals, ",")
		}
	}
	c.snapshot.Blames = append(c.snapshot.Blames, b)
}

func (c *cluster) changeNode(t *testing.T, name string, options []datadriven.CmdArg) {
	n := c.node(name, 0)
	for _, o := range options {
		value := strings.Join(o.Vals, ",")
		switch o.Key {
		case "memory":
			n.Devices[0].Allocatable = uint64(number(t, value) * 1e9)
		case "overhead":
			n.Devices[0].Overhead = uint64(number(t, value) * 1e9)
		case "load":
			n.Load = number(t, value) * 1e9
		case "linear":
			n.Devices[0].Rates[1].Linear = number(t, value)
		case "class":
			n.Devices[0].Classes = []string{value}
		case "incarnation":
			n.Incarnation = value
		case "id": // it joined with another key
			for _, h := range c.snapshot.Holders {
				if h.Node == n.ID {
					h.Node = value
					c.snapshot.Holders = append(c.snapshot.Holders, h)
				}
			}
			n.ID = value
		case "protocol":
			n.Pause = &Pause{Detail: protocol.Compare(n.Name, uint32(number(t, value)), "the coordinator").Error(), IsForUpgrade: true}
		case "unmeasured":
			n.Link = nil
		case "slower": // by this factor, compared with the others
			for i := range n.Devices[0].Rates {
				r := &n.Devices[0].Rates[i]
				r.Linear, r.Attention = r.Linear/number(t, value), r.Attention/number(t, value)
			}
		case "network":
			n.Link.BytesPerSecond = number(t, value) * 1e9
		case "file":
			var kept []Holder
			for _, h := range c.snapshot.Holders {
				if h.Node != n.ID {
					kept = append(kept, h)
				}
			}
			c.snapshot.Holders = kept
		default:
			t.Fatalf("unknown option %s", o.Key)
		}
	}
}

func (c *cluster) fail(t *testing.T, name string, options []datadriven.CmdArg) {
	n := c.find(name)
	o := Observed{Node: n.ID, Incarnation: n.Incarnation, Failed: true}
	for _, opt := range options {
		switch opt.Key {
		case "deployment":
			o.Deployment = opt.Vals[0]
		case "message":
			o.Message = strings.Join(opt.Vals, ", ")
		case "file":
			o.File = opt.Vals[0]
		case "copying":
			o.File, o.Ungiven = "copied", "id-"+opt.Vals[0]
		}
	}
	p := c.plan(o.Deployment)
	o.DeploymentID, o.Epoch = p.DeploymentID, p.Epoch
	c.snapshot.Observed = append(c.snapshot.Observed, o)
}

func (c *cluster) copy(t *testing.T, name string, options []datadriven.CmdArg) {
	h := Holder{Node: c.find(name).ID}
	for _, o := range options {
		switch o.Key {
		case "model":
			h.Model = "id-" + o.Vals[0]
		case "content":
			h.Content = o.Vals[0]
		case "others":
			h.Others = o.Vals
		case "file":
			h.File = o.Vals[0]
		case "sums":
			h.Sums = o.Vals[0]
		default:
			t.Fatalf("unknown option %s", o.Key)
		}
	}
	for i := range c.snapshot.Holders {
		if old := &c.snapshot.Holders[i]; old.Model == h.Model && old.Node == h.Node {
			*old = h
			return
		}
	}
	t.Fatalf("%s has no %s", name, h.Model)
}

// specOf returns the spec of a table's line. Most tables are about stages, so the default split is by layers.
func specOf(t *testing.T, name string, options []datadriven.CmdArg) Spec {
	s := Spec{Name: name, Split: "layers", Workload: Workload{Dims: words(512)}}
	for _, o := range options {
		switch o.Key {
		case "model":
			s.Model = "id-" + o.Vals[0]
		case "dtype":
			s.DType = o.Vals[0]
		case "objective":
			var err error
			if s.Objective, err = placement.ParseObjective(o.Vals[0]); err != nil {
				t.Fatal(err)
			}
		case "split":
			s.Split = o.Vals[0]
		case "size":
			s.Workload.Dims = words(int64(number(t, o.Vals[0])))
		case "exclude":
			s.Excludes = o.Vals
		case "pins":
			for _, v := range o.Vals {
				f := strings.Split(v, ":")
				s.Pins = append(s.Pins, Pin{Node: f[0], First: int(number(t, f[1])), Blocks: int(number(t, f[2]))})
			}
		default:
			t.Fatalf("unknown option %s", o.Key)
		}
	}
	return s
}

func words(size int64) map[string]int64 {
	return map[string]int64{"width": size, "height": size, "text_tokens": 512, "batch": 1}
}

func number(t *testing.T, text string) float64 {
	v, err := strconv.ParseFloat(text, 64)
	if err != nil {
		t.Fatal(err)
	}
	return v
}

// TestSettles generates random histories of a cluster. After every change, the effects settle the cluster,
// the plans fit in the nodes' memory, and the order of records makes no difference.
func TestSettles(t *testing.T) {
	t.Parallel()
	base := newCluster()
	rapid.Check(t, func(t *rapid.T) {
		c := &cluster{snapshot: Snapshot{Models: slices.Clone(base.snapshot.Models)}}
		names := []string{"a", "b", "c"}
		for range rapid.IntRange(1, 6).Draw(t, "changes") {
			name := rapid.SampledFrom(names).Draw(t, "name")
			switch rapid.IntRange(0, 8).Draw(t, "change") {
			case 0, 1:
				memory := rapid.Uint64Range(0, 20e6).Draw(t, "memory")
				n := c.node(name, memory)
				n.Incarnation = fmt.Sprint(c.revision)
			case 2:
				c.drop(name)
			case 3, 4:
				m := rapid.SampledFrom([]string{"id-tiny", "id-tiny-fp8", "id-none"}).Draw(t, "model")
				o := rapid.SampledFrom([]placement.ObjectiveKind{"", placement.ObjectivePair, placement.ObjectiveThroughput}).Draw(t, "objective")
				split := rapid.SampledFrom([]string{"", "layers", "tokens"}).Draw(t, "split")
				c.deploy(Spec{Name: name, Model: m, Split: split, Objective: placement.Objective{Kind: o}, Workload: Workload{Dims: map[string]int64{"width": 64, "height": 64, "text_tokens": 16, "batch": 1}}})
			case 5:
				c.undeploy(name)
			case 6:
				if p := c.plan(name); p != nil && len(p.Stages) > 0 {
					s := p.Stages[len(p.Stages)-1]
					c.snapshot.Observed = append(c.snapshot.Observed, Observed{Deployment: name, DeploymentID: p.DeploymentID,
						Node: s.Node, Incarnation: s.Incarnation, Epoch: p.Epoch, Failed: true, Message: "disk full"})
				}
			case 8:
				c.correct(rapid.SampledFrom([]string{"tiny", "tiny-fp8"}).Draw(t, "corrected"))
			case 7:
				for i := range c.snapshot.Holders {
					if h := &c.snapshot.Holders[i]; h.Node == "n-"+name {
						h.Content = rapid.SampledFrom([]string{"", "x", "y"}).Draw(t, "content")
					}
				}
			}
			shuffled := shuffle(c.snapshot)
			if a, b := Step(c.snapshot), Step(shuffled); !reflect.DeepEqual(a, b) { // much faster than cmp
				t.Fatalf("order matters: %s", cmp.Diff(a, b))
			}
			before := map[string]uint64{}
			for _, p := range c.snapshot.Plans {
				before[p.Deployment] = p.Epoch
			}
			for _, e := range append(c.step(t), c.step(t)...) {
				if e.Plan != nil && e.Plan.Epoch != before[e.Deployment]+1 {
					t.Fatalf("%s: epoch %d after %d", e.Deployment, e.Plan.Epoch, before[e.Deployment])
				}
			}
			c.check(t)
		}
	})
}

func shuffle(s Snapshot) Snapshot {
	r := rand.New(rand.NewPCG(1, 2))
	s.Nodes = append([]Node{}, s.Nodes...)
	s.Specs = append([]Spec{}, s.Specs...)
	s.Plans = append([]Plan{}, s.Plans...)
	s.Holders = append([]Holder{}, s.Holders...)
	s.Models = append([]Model{}, s.Models...)
	r.Shuffle(len(s.Nodes), func(i, j int) { s.Nodes[i], s.Nodes[j] = s.Nodes[j], s.Nodes[i] })
	r.Shuffle(len(s.Specs), func(i, j int) { s.Specs[i], s.Specs[j] = s.Specs[j], s.Specs[i] })
	r.Shuffle(len(s.Plans), func(i, j int) { s.Plans[i], s.Plans[j] = s.Plans[j], s.Plans[i] })
	r.Shuffle(len(s.Models), func(i, j int) { s.Models[i], s.Models[j] = s.Models[j], s.Models[i] })
	r.Shuffle(len(s.Holders), func(i, j int) { s.Holders[i], s.Holders[j] = s.Holders[j], s.Holders[i] })
	return s
}

// check verifies the invariants of a settled cluster.
func (c *cluster) check(t fataler) {
	used := map[string]uint64{}
	contents := map[[2]string]string{}
	for _, h := range c.snapshot.Holders {
		contents[[2]string{h.Model, h.Node}] = h.Content
	}
	for _, spec := range c.snapshot.Specs {
		p := c.plan(spec.Name)
		if p == nil || p.DeploymentID != spec.ID || p.Generation != spec.Generation {
			t.Fatalf("%s has no plan of its own: %+v", spec.Name, p)
		}
		for _, m := range c.snapshot.Models {
			if m.ID == p.Model && (m.Corrected != nil || p.Graph != m.Digest && len(p.Stages) > 0) {
				t.Fatalf("%s runs the graph %s of %s, which has %s", spec.Name, p.Graph, m.Name, m.Digest)
			}
		}
		if (len(p.Stages) == 0) != (p.Infeasible != "") {
			t.Fatalf("%s: %d stages and refusal %q", spec.Name, len(p.Stages), p.Infeasible)
		}
		next, content := 0, ""
		for i, s := range p.Stages {
			begins := i == 0 || p.Stages[i-1].Pipeline != s.Pipeline
			ends := i == len(p.Stages)-1 || p.Stages[i+1].Pipeline != s.Pipeline
			if begins {
				next = 0
			}
			if now := contents[[2]string{p.Model, s.Node}]; now != "" && content != "" && now != content {
				t.Fatalf("%s: its stages read the contents %s and %s", spec.Name, content, now)
			} else if now != "" {
				content = now
			}
			n := c.find(s.Name)
			if n == nil || n.Incarnation != s.Incarnation || s.First != next || s.Head != begins || s.Tail != ends {
				t.Fatalf("%s: stage %d is wrong: %+v", spec.Name, i, s)
			}
			next += s.Blocks
			for k := 1; k < len(s.Members); k++ { // a stage tolerates a lost member
				m := &s.Members[k]
				if n := c.find(m.Name); n == nil || n.Incarnation != m.Incarnation {
					continue
				} else if used[m.Name] += m.Forecast.PeakBytes; used[m.Name] > n.Devices[0].Allocatable {
					t.Fatalf("%s: plans take %d bytes of member %s, which has %d", spec.Name, used[m.Name], m.Name, n.Devices[0].Allocatable)
				}
			}
			used[s.Name] += s.Forecast.PeakBytes
			if used[s.Name] > n.Devices[0].Allocatable {
				t.Fatalf("%s: plans take %d bytes of node %s, which has %d", spec.Name, used[s.Name], s.Name, n.Devices[0].Allocatable)
			}
		}
	}
	if len(c.snapshot.Plans) != len(c.snapshot.Specs) {
		t.Fatalf("%d plans for %d deployments", len(c.snapshot.Plans), len(c.snapshot.Specs))
	}
}

// Placement's estimate of a stage's memory is never below the exact footprint, and not much above it.
func TestTableCoversFootprint(t *testing.T) {
	t.Parallel()
	c := newCluster()
	for _, m := range c.snapshot.Models {
		spec := Spec{Name: "d", Model: m.ID, Workload: Workload{Dims: words(512)}}
		tab, err := buildCostTable(&spec, &m, "bf16", nil)
		if err != nil {
			t.Fatal(err)
		}
		for _, stored := range []bool{false, true} {
			pm := tab.packed
			if stored {
				pm = tab.stored
			}
			all := m.Graph.Blocks()
			for _, cut := range [][2]int{{0, all}, {0, 2}, {2, 2}, {all - 2, 2}} {
				s := StageShape{First: cut[0], Blocks: cut[1], Head: cut[0] == 0, Tail: cut[0]+cut[1] == all, Stored: stored, Slots: 1, InFlight: 2}
				f, err := StageFootprint(tab.program, m.Stored, s)
				if err != nil {
					t.Fatal(err)
				}
				counted := int64(0)
				var slot, scratch int64
				for i := range s.Blocks {
					run, _, _ := m.Graph.BlockAt(s.First + i)
					b := pm.Runs[run].Block
					counted += int64(b.Weights)
					slot, scratch = max(slot, int64(b.Staging)), max(scratch, int64(b.Scratch))
				}
				if s.Head {
					counted += int64(pm.Head.Weights)
					slot, scratch = max(slot, int64(pm.Head.Staging)), max(scratch, int64(pm.Head.Scratch))
				}
				if s.Tail {
					counted += int64(pm.Tail.Weights)
					slot, scratch = max(slot, int64(pm.Tail.Staging)), max(scratch, int64(pm.Tail.Scratch))
				}
				counted += slot + scratch
				if peak := int64(f.Peak()); counted < peak || float64(counted) > 1.6*float64(peak) {
					t.Errorf("%s stored=%v %v: placement counts %d, the stage takes %d", m.Name, stored, cut, counted, peak)
				}
			}
		}
	}
}

// StageFootprint rejects an impossible stage and a missing weight.
func TestStageFootprintRefuses(t *testing.T) {
	t.Parallel()
	m := newCluster().snapshot.Models[2]
	spec := Spec{Workload: Workload{Dims: words(64)}}
	tab, err := buildCostTable(&spec, &m, "f32", nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := StageFootprint(tab.program, m.Stored, StageShape{First: 7, Blocks: 2}); err == nil {
		t.Error("a stage beyond the last block was counted")
	}
	name := graph.Resolve(m.Graph.Runs[1].Block.Weights[0].Name, 2)
	delete(m.Stored, name)
	if _, err := StageFootprint(tab.program, m.Stored, StageShape{Blocks: 8, Head: true, Tail: true}); err == nil || !strings.Contains(err.Error(), name) {
		t.Errorf("missing weight %s: %v", name, err)
	}
}
