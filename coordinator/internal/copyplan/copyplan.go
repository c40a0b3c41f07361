// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package copyplan decides which model files are copied to which nodes in the background.
//
// It is pure. Package copier imports it, converts the cluster's state for it, and executes its decisions.
package copyplan

import (
	"cmp"
	"slices"
)

const (
	// MaxCopies bounds the concurrent copies of a cluster.
	MaxCopies = 8
	// minNodes is the number of nodes that get a model before its clients have work for more.
	minNodes = 4
	// minSpeed is the fraction of a model's present speed below which a node cannot help.
	minSpeed = 0.1
)

// File is a model or LoRA.
type File struct {
	Holders []string // ids of the nodes that need no copy
	Sources []string // ids of the nodes that can send it
}

// Node is a node that could run a model.
type Node struct {
	ID      string
	Speed   float64 // of its fastest suitable device, in FLOPs per second
	CanCopy bool    // it accepts background copies
}

// Model is an entry of the model cache that a client has used.
type Model struct {
	Files       []string // ids, in the order of their copies
	LastUsed    int64    // larger is later; equal for all models that are in use now
	IsDiffusion bool
	Speed       float64 // of the fastest node that ran it
	Forwards    int     // the most that its clients had ready at one time
	Nodes       []Node
}

// Transfer is the copy of one file to one node.
type Transfer struct{ File, Node string }

// Input is the state that Decide depends on.
type Input struct {
	Models  []Model // their order breaks ties
	Files   map[string]File
	Running map[Transfer]bool
	// Delayed has the length of Copy.Keep of the transfers that have just ended or wait for a retry. They
	// start early if they may evict more files now.
	Delayed map[Transfer]int
	// Held has the Model.LastUsed at which a node last had a file. A copy that was deleted or evicted
	// is repeated only after a later use.
	Held map[Transfer]int64
}

// Copy is a transfer that should run now.
type Copy struct {
	Transfer
	Keep []string // files that it must not evict: those of its own model, and of the models before it
}

// Decide returns the copies that should run now, and all transfers that are still missing.
//
// The latest diffusion model is first, because it has the most work to share, and only it interrupts
// running copies. The other models follow, the latest first. A node receives one file at a time, and
// each copy occupies one source. The first helper is then ready early, and becomes a source itself.
func Decide(in Input) (run []Copy, missing map[Transfer]bool) {
	latest := int64(0)
	for _, m := range in.Models {
		if m.IsDiffusion {
			latest = max(latest, m.LastUsed)
		}
	}
	isUrgent := func(m Model) bool { return m.IsDiffusion && m.LastUsed == latest }
	models := slices.Clone(in.Models)
	slices.SortStableFunc(models, func(a, b Model) int {
		return cmp.Or(trueFirst(isUrgent(a), isUrgent(b)), cmp.Compare(b.LastUsed, a.LastUsed))
	})
	missing, urgent := map[Transfer]bool{}, map[Transfer]bool{}
	var queue []Copy
	var keep []string
	for _, m := range models {
		keep = append(keep, m.Files...)
		for _, t := range in.missingTransfers(m) {
			if !missing[t] {
				missing[t], urgent[t] = true, isUrgent(m)
				queue = append(queue, Copy{t, slices.Clip(keep)})
			}
		}
	}
	slices.SortStableFunc(queue, func(a, b Copy) int {
		return cmp.Or(trueFirst(urgent[a.Transfer], urgent[b.Transfer]), trueFirst(in.Running[a.Transfer], in.Running[b.Transfer]))
	})
	receives, sends := map[string]bool{}, map[string]bool{}
	for _, c := range queue {
		sources := in.Files[c.File].Sources
		i := slices.IndexFunc(sources, func(id string) bool { return !sends[id] })
		kept, isDelayed := in.Delayed[c.Transfer]
		if i >= 0 && !receives[c.Node] && (!isDelayed || len(c.Keep) < kept) && len(run) < MaxCopies {
			run, receives[c.Node], sends[sources[i]] = append(run, c), true, true
		}
	}
	return run, missing
}

// missingTransfers returns the files of a model that its helpers lack, helper by helper.
func (in Input) missingTransfers(m Model) (out []Transfer) {
	for _, n := range in.chooseHelpers(m) {
		for _, id := range m.Files {
			t, f := Transfer{id, n.ID}, in.Files[id]
			if len(f.Sources) > 0 && !slices.Contains(f.Holders, n.ID) && in.Held[t] < m.LastUsed {
				out = append(out, t)
			}
		}
	}
	return out
}

// chooseHelpers returns the nodes that should have a model. Nodes that have or receive its first file
// precede faster ones, so that a changing measurement does not spread the model over a large cluster.
func (in Input) chooseHelpers(m Model) []Node {
	if len(m.Files) == 0 {
		return nil
	}
	nodes := slices.DeleteFunc(slices.Clone(m.Nodes), func(n Node) bool {
		isMissing := func(id string) bool { return !slices.Contains(in.Files[id].Holders, n.ID) }
		return n.Speed < minSpeed*m.Speed || !n.CanCopy && slices.ContainsFunc(m.Files, isMissing)
	})
	hasBegun := func(n Node) bool {
		return in.Running[Transfer{m.Files[0], n.ID}] || slices.Contains(in.Files[m.Files[0]].Holders, n.ID)
	}
	slices.SortFunc(nodes, func(a, b Node) int {
		return cmp.Or(trueFirst(hasBegun(a), hasBegun(b)), cmp.Compare(b.Speed, a.Speed), cmp.Compare(a.ID, b.ID))
	})
	return nodes[:min(len(nodes), max(minNodes, m.Forwards))]
}

func trueFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}
