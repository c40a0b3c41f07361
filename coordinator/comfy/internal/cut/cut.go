// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cut

import (
	"crypto/sha256"
	"fmt"
	"slices"
)

// Value is one output of a node.
type Value struct {
	Node string
	Slot int
}

// Link is an input of a node that takes another node's output.
type Link struct {
	Input string
	From  Value
	Type  string // of the output; empty if it is not known
	// IsInLoop is set between the start and the end of a loop. Both nodes then run in one part.
	IsInLoop bool
}

// Node is one node of a prompt.
type Node struct {
	ID, Class string
	Links     []Link
	// Assigned is the worker that the user chose, or empty.
	Assigned string
	// Able are the workers that have the node's class and files.
	Able []string
}

// Signature identifies a value by the classes and links that compute it, across prompts.
type Signature [sha256.Size]byte

// Problem is a prompt to partition. Its graph has no cycle above the outputs.
type Problem struct {
	Nodes []Node
	// Outputs are the output nodes to run. Nodes that they do not depend on are left out.
	Outputs []string
	// Workers are all workers, sorted.
	Workers []string
	// CanTransfer holds the workers that can send and receive values.
	CanTransfer map[string]bool
	// Available holds the values that finished parts have sent. They are not computed again.
	Available map[Value]bool
	// Live holds the values that a worker has found to be live objects in this prompt.
	Live map[Value]bool
	// Suspected holds the values that were live objects in earlier prompts.
	// They cross only if nothing else is possible.
	Suspected map[Signature]bool
}

// Crossing is a link whose value a part receives.
type Crossing struct {
	To string // the node that has the link
	Link
	Signature Signature
}

// Part is a prompt for one worker.
type Part struct {
	// Nodes are in dependency order. A node that gives a live object may be in several parts.
	Nodes []string
	// Resident are loaders that other parts on the same worker need. ComfyUI evicts the results
	// of nodes that are absent from a prompt, so these are listed in it without being run.
	Resident []string
	Outputs  []string
	Receives []Crossing
	Sends    []Value
	// Workers are the preferred workers. Each of them can run the part.
	Workers []string
}

// Partition returns the parts of a prompt. A part receives values only from earlier parts.
// The error is a *NodeError, a *LinkError or a *PackError.
func Partition(p *Problem) ([]Part, error) {
	canTransfer := func(w string) bool { return p.CanTransfer[w] }
	if parts, err := partitionOver(p, canTransfer); err == nil {
		return parts, nil
	}
	// A single part needs no node pack. Otherwise this attempt finds the worker that lacks it.
	parts, err := partitionOver(p, func(string) bool { return true })
	if err != nil {
		return nil, err
	}
	for i, part := range parts {
		if len(part.Sends)+len(part.Receives) == 0 {
			continue
		}
		parts[i].Workers = slices.DeleteFunc(slices.Clone(part.Workers), func(w string) bool { return !canTransfer(w) })
		if len(parts[i].Workers) == 0 {
			return nil, &PackError{Worker: part.Workers[0]}
		}
	}
	return parts, nil
}

func partitionOver(p *Problem, isUsable func(worker string) bool) ([]Part, error) {
	g, err := newGraph(p, isUsable)
	if err != nil {
		return nil, err
	}
	if err := g.formGroups(); err != nil {
		return nil, err
	}
	g.assignStages()
	return g.parts(), nil
}

// NodeError reports a node that its assigned worker, or every worker, cannot run.
type NodeError struct{ Node Node }

func (e *NodeError) Error() string {
	if e.Node.Assigned == "" {
		return "no worker can run " + describe(e.Node)
	}
	return fmt.Sprintf("%s is assigned to worker %s, which cannot run it", describe(e.Node), e.Node.Assigned)
}

// PackError reports a worker that must run a part but cannot transfer values.
type PackError struct{ Worker string }

func (e *PackError) Error() string {
	return fmt.Sprintf("worker %s cannot exchange values with other workers, because its distorch node pack is missing or too old; "+
		"run `distorch comfy install DIR` on that machine and restart its ComfyUI", e.Worker)
}

// LinkError reports a live object on a link whose two nodes have no worker in common.
type LinkError struct {
	From, To Node
	Link     Link
	// FromWorkers and ToWorkers are the workers that each end is restricted to.
	FromWorkers, ToWorkers []string
	// Assigned are the nodes whose assignments restrict the two ends.
	Assigned []Node
}

func (e *LinkError) Error() string {
	name := e.Link.Type
	if name == "" {
		name = "*"
	}
	why := "carries a live object, which cannot leave its worker"
	if e.Link.IsInLoop {
		name, why = "inner", "belongs to a loop, which runs on one worker"
	}
	text := fmt.Sprintf("the %s link from %s to input %q of %s %s, "+
		"but the first node must run on %s and the second on %s; ",
		name, describe(e.From), e.Link.Input, describe(e.To), why, listWorkers(e.FromWorkers), listWorkers(e.ToWorkers))
	switch len(e.Assigned) {
	case 0:
		return text + "install the node packs and model files of both on one worker"
	case 1:
		return text + "change or remove the assignment of " + describe(e.Assigned[0])
	}
	return text + fmt.Sprintf("assign %s and %s to the same worker, or remove one of the assignments", describe(e.Assigned[0]), describe(e.Assigned[1]))
}

func describe(n Node) string { return fmt.Sprintf("node %s (%s)", n.ID, n.Class) }

func listWorkers(names []string) string {
	if len(names) == 1 {
		return "worker " + names[0]
	}
	return fmt.Sprintf("worker %s or one of %d others", names[0], len(names)-1)
}
