// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"fmt"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v4"

	"github.com/distorch/distorch/placement"
)

// Marshal writes a cluster file that [Parse] reads back as the same cluster, in Parse's order. It writes every
// value explicitly, and never refers to the catalogue. It fails for a cluster that Parse would reject.
func Marshal(c Cluster) ([]byte, error) {
	c = c.sorted()
	if err := c.valid(); err != nil {
		return nil, err
	}
	top := &entry{}
	top.put("version", "1")
	if i := slices.IndexFunc(c.Nodes, func(n placement.Node) bool { return n.HasClient }); i >= 0 {
		top.text("comfyui", c.Nodes[i].Name)
	}
	if i := slices.IndexFunc(c.Nodes, func(n placement.Node) bool { return n.ID == c.First }); i > 0 {
		c.Nodes = slices.Concat(c.Nodes[i:i+1], c.Nodes[:i], c.Nodes[i+1:])
	}
	nodes := top.list("nodes")
	for _, n := range c.Nodes {
		nodes.Content = append(nodes.Content, nodeEntry(n).node())
	}
	if len(c.Links) > 0 {
		links := top.list("links")
		for _, l := range c.Links {
			e := &entry{}
			e.text("from", string(l.From))
			e.text("to", string(l.To))
			e.put("rate", formatRate(l.BytesPerSecond))
			e.put("latency", formatSeconds(l.Latency))
			links.Content = append(links.Content, e.flow())
		}
	}
	if len(c.Groups) > 0 {
		groups := top.list("groups")
		for _, g := range c.Groups {
			e := &entry{}
			e.text("name", g.Name)
			e.put("kind", string(g.Kind))
			members := e.list("nodes")
			members.Style = yaml.FlowStyle
			for _, id := range g.Nodes {
				members.Content = append(members.Content, quoted(string(id)))
			}
			e.put("rate", formatRate(g.BytesPerSecond))
			e.put("latency", formatSeconds(g.Latency))
			groups.Content = append(groups.Content, e.node())
		}
	}
	out, err := yaml.Dump(top.node(), yaml.WithLineWidth(-1), yaml.WithIndent(2))
	if err != nil {
		return nil, fmt.Errorf("write a cluster file: %w", err)
	}
	// Parse the result, because only the reader validates names.
	if back, err := Parse("the cluster", out); err != nil {
		return nil, err
	} else if len(back.Nodes) != len(c.Nodes) {
		return nil, fmt.Errorf("the cluster has a node whose name is a range")
	}
	return out, nil
}

// entry is a mapping that is being written.
type entry struct{ content []*yaml.Node }

func (e *entry) node() *yaml.Node { return &yaml.Node{Kind: yaml.MappingNode, Content: e.content} }

func (e *entry) flow() *yaml.Node {
	n := e.node()
	n.Style = yaml.FlowStyle
	return n
}

func (e *entry) add(key string, v *yaml.Node) {
	e.content = append(e.content, &yaml.Node{Kind: yaml.ScalarNode, Value: key}, v)
}

func (e *entry) list(key string) *yaml.Node {
	n := &yaml.Node{Kind: yaml.SequenceNode}
	e.add(key, n)
	return n
}

// put writes a number or a keyword, without quotes.
func (e *entry) put(key, text string) {
	e.add(key, &yaml.Node{Kind: yaml.ScalarNode, Value: text})
}

// text writes a string from outside, in quotes if YAML would otherwise read it as another type.
func (e *entry) text(key, text string) { e.add(key, quoted(text)) }

// rates writes the rates that a table has keys for, as one mapping. It writes nothing if there are none.
func (e *entry) rates(key string, t *table, rates map[string]float64) {
	all := &entry{}
	for _, f := range t.fields {
		switch rate := rates[f.key]; {
		case rate <= 0:
		case f.kind == compute:
			all.put(f.key, formatFLOPs(rate))
		default:
			all.put(f.key, formatRate(rate))
		}
	}
	if len(all.content) > 0 {
		e.add(key, all.flow())
	}
}

func quoted(text string) *yaml.Node {
	return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: text}
}

func nodeEntry(n placement.Node) *entry {
	e := &entry{}
	e.text("name", n.Name)
	if string(n.ID) != n.Name {
		e.text("id", string(n.ID))
	}
	switch nic := n.Link.BytesPerSecond; {
	case math.IsInf(nic, 1):
		e.put("nic", "unlimited")
	case nic > 0: // a rejected node may have none
		e.put("nic", formatRate(nic))
	}
	if n.Link.BytesPerSecond > 0 {
		e.put("latency", formatSeconds(n.Link.Latency))
		e.put("link_source", string(n.Link.Source))
	}
	if n.RAM > 0 {
		e.put("ram", formatSize(n.RAM))
		e.put("ram_reserve", "0")
		if n.PageableRAM > 0 {
			e.put("pinnable", formatSize(max(0, n.RAM-n.PageableRAM)))
		}
	}
	if n.Lend > 0 {
		e.put("lend", formatSize(n.Lend))
	}
	if n.Disk > 0 {
		e.put("disk", formatRate(n.Disk))
	}
	if n.Load != n.Disk {
		e.put("load", formatRate(n.Load))
	}
	if n.HostBus > 0 {
		e.put("host_bus", formatRate(n.HostBus))
	}
	e.put("peer_latency", formatSeconds(n.PeerLatency))
	if !n.Member {
		e.put("member", "false")
	}
	if !n.HasModel {
		e.put("has_model", "false")
	}
	if n.Rejected.Kind != "" {
		r := &entry{}
		r.text("kind", string(n.Rejected.Kind))
		if n.Rejected.Detail != "" {
			r.text("detail", n.Rejected.Detail)
		}
		e.add("rejected", r.node())
	}
	devices := e.list("devices")
	for i := 0; i < len(n.Devices); {
		count := alike(n.Devices, i)
		devices.Content = append(devices.Content, deviceEntry(n.Devices[i], count).node())
		i += count
	}
	if len(n.Devices) == 0 {
		devices.Style = yaml.FlowStyle
	}
	return e
}

// alike returns the number of devices from i on that differ only in their ids, and have the reader's default ids.
func alike(all []placement.Device, i int) int {
	count := 0
	for i+count < len(all) {
		d := all[i+count]
		if d.ID != freeID(d.Kind, all[:i+count]) {
			break
		}
		d.ID = all[i].ID
		if !reflect.DeepEqual(d, all[i]) {
			break
		}
		count++
	}
	return max(count, 1)
}

func deviceEntry(d placement.Device, count int) *entry {
	e := &entry{}
	if count > 1 {
		e.put("count", strconv.Itoa(count))
	} else {
		e.text("id", d.ID)
	}
	e.put("kind", string(d.Kind))
	if d.Model != "" {
		e.text("model", d.Model)
	}
	e.put("memory", formatSize(d.Allocatable))
	e.put("reserve", formatSize(d.Reserve))
	e.put("memory_bandwidth", formatRate(d.Memory))
	e.put("expansion", formatRate(d.DequantiseRate))
	e.rates("expansion_by_format", formatTable(), d.Dequantise.ByName())
	e.rates("kernels", kernelTable(), d.KernelRates)
	if d.ComputeInt8 > 0 {
		e.put("compute_int8", formatFLOPs(d.ComputeInt8))
	}
	if d.Overlap {
		e.put("overlap", "true")
	}
	if d.UnifiedMemory {
		e.put("in_ram", "true")
	}
	if d.PageableToDevice > 0 {
		e.put("pageable_to_device", formatRate(d.PageableToDevice))
	}
	if d.Kind != placement.KindCPU || d.HostToDevice > 0 {
		e.put("host_to_device", formatRate(d.HostToDevice))
	}
	if d.Kind != placement.KindCPU || d.Peer > 0 {
		e.put("peer", formatRate(d.Peer))
	}
	if d.Class != "" {
		e.text("class", d.Class)
	}
	e.put("source", string(d.Source))
	if d.Spread > 0 {
		e.put("spread", strconv.FormatFloat(d.Spread, 'g', -1, 64))
	}
	e.add("rates", rateEntries(d.Rates))
	return e
}

func rateEntries(rates []placement.Rate) *yaml.Node {
	byDType := &entry{}
	var list *yaml.Node
	for i, r := range rates {
		if i == 0 || rates[i-1].DType != r.DType {
			list = byDType.list(string(r.DType))
		}
		p := &entry{}
		if r.Tokens > 0 {
			p.put("tokens", strings.TrimSuffix(strconv.FormatFloat(r.Tokens, 'f', -1, 64), ".0"))
		}
		p.put("linear", formatFLOPs(r.Linear))
		p.put("attention", formatFLOPs(r.Attention))
		list.Content = append(list.Content, p.flow())
	}
	if len(rates) == 0 {
		return byDType.flow()
	}
	return byDType.node()
}
