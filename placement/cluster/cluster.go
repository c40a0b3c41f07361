// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package cluster reads and writes cluster files: YAML descriptions of the nodes, links and groups to plan for.
// Users write them by hand, or export a running cluster with `distorch nodes -o cluster`.
//
// One table of fields (fields.go) defines the format. The reader, the JSON schema and the reference page are
// all derived from it, so they cannot differ.
//
// The command line imports it. It is pure: it must not import os, net, context, sync, a logger or a clock.
package cluster

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
)

// Limits of a file.
const (
	MaxFile   = 4 << 20 // bytes
	maxNodes  = 1024
	maxOnNode = 64 // devices
	maxLinks  = maxNodes * 64
	maxGroups = maxNodes
	maxPoints = 64     // per curve
	maxText   = 253    // bytes of a name
	maxVisits = 400000 // YAML values visited, counting each use of an alias
	maxShown  = 20     // problems in one error
	maxKept   = 10000  // problems that are collected and sorted
)

// Cluster is the hardware to plan for, from a file or from a running cluster's inventory.
type Cluster struct {
	Nodes  []placement.Node
	Links  []placement.PeerLink
	Groups []placement.Group
	// First is the node that the file lists first. It is empty if that is also the first of Nodes.
	First placement.NodeID
}

// WithClient returns a cluster in which a node has the client. If none has it, the first node is assumed to.
func (c Cluster) WithClient() (_ Cluster, isAssumed bool) {
	if len(c.Nodes) == 0 || slices.ContainsFunc(c.Nodes, func(n placement.Node) bool { return n.HasClient }) {
		return c, false
	}
	c.Nodes = slices.Clone(c.Nodes)
	c.Nodes[max(0, slices.IndexFunc(c.Nodes, func(n placement.Node) bool { return n.ID == c.First }))].HasClient = true
	return c, true
}

// Problem is one fault of a file, with its fix.
type Problem struct {
	File         string
	Line, Column int // from 1; Line is 0 if the fault concerns the whole file
	Text         string
}

func (p Problem) String() string {
	if p.Line == 0 {
		return fmt.Sprintf("%s: %s", p.File, p.Text)
	}
	return fmt.Sprintf("%s:%d:%d: %s", p.File, p.Line, p.Column, p.Text)
}

// Error lists all faults of a file, in the order of their positions.
type Error struct {
	Problems []Problem
	More     int // problems that are not listed
}

func (e *Error) Error() string {
	lines := make([]string, 0, len(e.Problems)+1)
	for _, p := range e.Problems {
		lines = append(lines, p.String())
	}
	if e.More > 0 {
		lines = append(lines, fmt.Sprintf("and %d more problems", e.More))
	}
	return strings.Join(lines, "\n")
}

// Parse reads a cluster file. The error is an *[Error], whose problems are prefixed with name. Nodes are sorted by
// id, links by their ends, groups by kind and name, and rates by dtype and tokens.
func Parse(name string, data []byte) (Cluster, error) {
	r := &reader{file: name}
	root := r.load(data)
	var c Cluster
	if root != nil {
		if top := r.object(root, fileTable()); top != nil {
			c = r.cluster(top)
		}
	}
	if err := r.failed(); err != nil {
		return Cluster{}, err
	}
	return c, nil
}

// sorted returns a copy with Parse's order and defaults.
func (c Cluster) sorted() Cluster {
	out := Cluster{Nodes: slices.Clone(c.Nodes), Links: slices.Clone(c.Links), Groups: slices.Clone(c.Groups)}
	source := func(s *placement.Source) {
		if *s == "" {
			*s = placement.SourceMeasured
		}
	}
	for i := range out.Nodes {
		n := &out.Nodes[i]
		if n.Name == "" {
			n.Name = string(n.ID)
		}
		source(&n.Link.Source)
		n.Devices = slices.Clone(n.Devices)
		for j := range n.Devices {
			d := &n.Devices[j]
			source(&d.Source)
			d.Rates = slices.Clone(d.Rates)
			sortRates(d.Rates)
		}
	}
	slices.SortStableFunc(out.Nodes, func(a, b placement.Node) int { return cmp.Compare(a.ID, b.ID) })
	if slices.IndexFunc(out.Nodes, func(n placement.Node) bool { return n.ID == c.First }) > 0 {
		out.First = c.First
	}
	slices.SortStableFunc(out.Links, func(a, b placement.PeerLink) int {
		return cmp.Or(cmp.Compare(a.From, b.From), cmp.Compare(a.To, b.To))
	})
	for i := range out.Groups {
		out.Groups[i].Nodes = slices.Sorted(slices.Values(out.Groups[i].Nodes))
	}
	slices.SortStableFunc(out.Groups, func(a, b placement.Group) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name))
	})
	return out
}

func sortRates(rates []placement.Rate) {
	slices.SortStableFunc(rates, func(a, b placement.Rate) int {
		return cmp.Or(cmp.Compare(a.DType, b.DType), cmp.Compare(a.Tokens, b.Tokens))
	})
}
