// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package byhand converts a manual allocation into a constraint for the solver. The input is an allocation
// string in ComfyUI-MultiGPU's grammar, or an amount of virtual VRAM.
//
// The planner and the plan command import it. It is pure: it must not import os, net, context, sync, a logger
// or a clock.
package byhand

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/allocation"
)

const cpu = "cpu"

// Read assigns the blocks of a problem's model by an allocation string, and also returns warnings. mode is "" for
// distorch's own rules, or "distorch2".
//
// An invalid string gives an *allocation.SyntaxError. One that does not fit gives an *allocation.FitError, with
// the nearest string that does. Other errors name a node that is missing or cannot do as the string asks.
func Read(text, mode string, p *placement.Problem) (*placement.Allocation, []string, error) {
	m := allocation.Default
	switch mode {
	case "", string(allocation.Default):
	case string(allocation.Distorch2):
		m = allocation.Distorch2
	default:
		return nil, nil, fmt.Errorf("compat %q: want distorch2, or nothing", mode)
	}
	e, err := allocation.Parse(text, m)
	if err != nil {
		return nil, nil, err
	}
	named, err := namedNodes(text, p.Nodes)
	if err != nil {
		return nil, nil, err
	}
	blocks := modelBlocks(p.Model)
	bare := len(p.Nodes) == 1 && !strings.Contains(text, p.Nodes[0].Label()+"/")
	r, err := allocation.Assign(e, devices(p, named, bare, ""), blocks)
	if err != nil {
		return nil, nil, err
	}
	if len(named) > 1 { // the memory that other nodes lend depends on which node computes
		if r, err = allocation.Assign(e, devices(p, named, bare, r.Compute.Node()), blocks); err != nil {
			return nil, nil, err
		}
	}
	a, err := assignment(r.Layout(), p)
	return a, r.Warnings, err
}

// assignment converts a layout to a constraint for the solver.
func assignment(l allocation.Layout, p *placement.Problem) (*placement.Allocation, error) {
	a := &placement.Allocation{Node: l.Compute.Node(), Compute: l.Compute.Local()}
	if a.Node == "" {
		a.Node = p.Nodes[0].Label()
	}
	for _, s := range l.Spans {
		where := s.Device.Local()
		if n := s.Device.Node(); n != l.Compute.Node() {
			if where != cpu {
				return nil, fmt.Errorf("blocks %d-%d would be stored on %s and computed on %s: another node can store blocks only in its RAM; write %s/cpu, or leave the string out and let the model be placed over both nodes",
					s.First, s.First+s.Blocks-1, s.Device, l.Compute, n)
			}
			where = n + "/" + cpu
		}
		a.Spans = append(a.Spans, placement.Span{Device: where, First: s.First, Blocks: s.Blocks})
	}
	return a, nil
}

// ErrNoGPU is returned for virtual VRAM in a cluster without a usable GPU.
var ErrNoGPU = errors.New("virtual VRAM takes blocks off a GPU, and no usable node has one; leave it out, or name the compute device in an allocation string")

// Virtual returns the allocations that offload off bytes of the model's blocks from a GPU to its node's RAM. There
// is one for each GPU that has the model's compute dtype and enough memory, in the order of the nodes. It returns
// an error if there is none.
func Virtual(off placement.Bytes, p *placement.Problem) ([]*placement.Allocation, error) {
	var out []*placement.Allocation
	first := ErrNoGPU
	for _, n := range p.Nodes {
		if n.Rejected.Kind != "" || !n.HasModel || slices.Contains(p.Constraints.Exclude, n.Label()) || slices.Contains(p.Constraints.Exclude, string(n.ID)) {
			continue
		}
		for _, d := range n.WithoutExcluded(p.Constraints.Exclude).Devices {
			if d.Kind != placement.KindGPU {
				continue
			}
			if !slices.ContainsFunc(d.Rates, func(r placement.Rate) bool { return r.DType == p.Model.ComputeDType }) {
				continue
			}
			prefix := ""
			if len(p.Nodes) > 1 {
				prefix = n.Label() + "/"
			}
			a, _, err := Read(fmt.Sprintf("#%s%s;%db;%scpu", prefix, d.ID, int64(off), prefix), "", p)
			switch {
			case err == nil:
				out = append(out, a)
			case errors.Is(first, ErrNoGPU):
				first = err
			}
		}
	}
	if len(out) == 0 {
		return nil, first
	}
	return out, nil
}

// namedNodes returns the nodes that an allocation string names. The only node of a cluster needs no name.
func namedNodes(text string, nodes []placement.Node) ([]placement.Node, error) {
	if len(nodes) == 1 {
		return nodes, nil
	}
	var out []placement.Node
	var names []string
	for _, n := range nodes {
		names = append(names, n.Label())
		if strings.Contains(text, n.Label()+"/") {
			out = append(out, n)
		}
	}
	if len(out) == 0 {
		if len(names) == 0 {
			return nil, placement.ErrNoNodes
		}
		return nil, fmt.Errorf("allocation %.80q names no node of this cluster; name one of the cluster's nodes (%s), such as %s/cuda:0", text, strings.Join(names, ", "), names[0])
	}
	return out, nil
}

// devices lists the nodes' devices under their names in allocation strings, without the node's prefix if bare is
// set. computes is the node that computes, or "" if that is not known yet. The cpu of any other node offers only
// the RAM that it lends.
func devices(p *placement.Problem, nodes []placement.Node, bare bool, computes string) []allocation.Device {
	var out []allocation.Device
	for _, n := range nodes {
		prefix := n.Label() + "/"
		if bare {
			prefix = ""
		}
		lends := computes != "" && n.Label() != computes
		add := func(id string, free, total placement.Bytes) {
			out = append(out, allocation.Device{ID: allocation.DeviceID(prefix + id), Free: allocation.Bytes(free), Total: allocation.Bytes(max(total, free))})
		}
		seen := false
		for _, d := range n.Devices {
			free := max(0, d.Allocatable-max(d.Reserve, p.Constraints.Reserve))
			total := max(d.Allocatable, free)
			if d.ID == cpu {
				seen = true
				if free, total = max(free, n.RAM), max(total, n.RAM); lends {
					free = n.Lend
				}
			}
			add(d.ID, free, total)
		}
		if ram := max(n.RAM, n.Lend); ram > 0 && !seen {
			if lends {
				ram = n.Lend
			}
			add(cpu, ram, ram)
		}
	}
	slices.SortStableFunc(out, func(a, b allocation.Device) int {
		return strings.Compare(a.ID.Node(), b.ID.Node())
	})
	return out
}

// modelBlocks returns a block table's blocks in order. The head and the tail stay on the compute device.
func modelBlocks(m placement.Model) allocation.Blocks {
	b := allocation.Blocks{Fixed: allocation.Bytes(m.Head.Weights + m.Tail.Weights)}
	for _, r := range m.Runs {
		b.Runs = append(b.Runs, allocation.Run{Count: r.Count, Bytes: allocation.Bytes(r.Block.Weights)})
	}
	return b
}
