// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
)

// nodeConfig is one configuration in which a host runs its part of the pipeline: a sequence of engines, one for
// each stage.
type nodeConfig struct {
	engines []*engine
	links   []float64 // seconds of the hops between the engines
}

// identicalDevices is a set of devices that differ only in their memory size.
type identicalDevices struct {
	devices []*Device // in the order of their ids
}

// specKey returns a cache key of all specifications that a price depends on, except the memory size.
func (d *Device) specKey() string {
	b := make([]byte, 0, 128)
	b = append(b, d.Kind...)
	b = append(b, '|')
	b = append(b, d.Model...)
	b = append(b, '|')
	b = append(b, d.Class...)
	b = append(b, '|')
	for _, f := range []float64{d.DequantiseRate, d.Memory, d.HostToDevice, d.PageableToDevice, d.Peer, d.Spread, float64(boolInt(d.Overlap)), float64(boolInt(d.UnifiedMemory)), float64(boolInt(d.BatchInvariant)), float64(boolInt(d.MultipliesQuantised))} {
		b = strconv.AppendFloat(append(b, ' '), f, 'x', -1, 64)
	}
	b = append(b, d.Source...)
	for _, r := range d.Rates {
		b = append(append(b, ' '), r.DType...)
		for _, f := range []float64{r.Linear, r.Attention, r.Tokens} {
			b = strconv.AppendFloat(append(b, ' '), f, 'x', -1, 64)
		}
	}
	return string(b)
}

// groupIdentical groups identical devices, in the order of each group's first device.
func groupIdentical(devices []*Device) []identicalDevices {
	var out []identicalDevices
	index := map[string]int{}
	for _, d := range devices {
		f := d.specKey()
		i, ok := index[f]
		if !ok {
			i = len(out)
			index[f] = i
			out = append(out, identicalDevices{})
		}
		out[i].devices = append(out[i].devices, d)
	}
	return out
}

// largest returns the g devices with the most available memory. Ties go to the smaller id.
func (k identicalDevices) largest(g int, c Constraints) []*Device {
	out := slices.Clone(k.devices)
	slices.SortStableFunc(out, func(a, b *Device) int { return int(sign(b.available(c) - a.available(c))) })
	return out[:g]
}

func sign(b Bytes) Bytes {
	switch {
	case b > 0:
		return 1
	case b < 0:
		return -1
	default:
		return 0
	}
}

// degrees returns the tensor-parallel degrees to try with n identical devices: 2, 4, 8, ... and n.
func degrees(n int) []int {
	var out []int
	for g := 2; g <= n; g *= 2 {
		out = append(out, g)
	}
	if n > 1 && !slices.Contains(out, n) {
		out = append(out, n)
	}
	return out
}

func minAvailable(devices []*Device, c Constraints) Bytes {
	b := Bytes(math.MaxInt64)
	for _, d := range devices {
		b = min(b, d.available(c))
	}
	return b
}

// nodeConfigs returns the configurations in which node i can run a part of the model. boundary is the number of
// bytes that pass between two stages inside the node.
func (f *searchSpace) nodeConfigs(i int, boundary Bytes) []nodeConfig {
	n, m, c := &f.nodes[i], f.model, f.problem.Constraints
	devices := n.computing(m)
	var out []nodeConfig
	seen := map[string]bool{}
	for _, d := range devices {
		if key := fmt.Sprint(int64(d.available(c)), d.specKey()); !seen[key] {
			seen[key] = true
			out = append(out, nodeConfig{engines: []*engine{f.singleDevice(i, d)}})
		}
	}
	if n.Ranks == RanksAny {
		out = append(out, f.agentTensorGroups(i, devices)...)
	}
	for _, k := range groupIdentical(devices) {
		for _, g := range degrees(len(k.devices)) {
			if e := f.tensorGroup(i, k, g); e != nil {
				out = append(out, nodeConfig{engines: []*engine{e}})
			}
		}
	}
	out = slices.DeleteFunc(out, func(w nodeConfig) bool { return !c.allowsClass(w.engines[0].class) })
	paired := slices.DeleteFunc(slices.Clone(devices), func(d *Device) bool { return !(d.Peer > 0) })
	if len(paired) > 1 {
		out = append(out, f.localPipelines(i, paired, boundary)...)
	}
	if c.requiresTensorParallel() {
		out = slices.DeleteFunc(out, func(w nodeConfig) bool {
			return slices.ContainsFunc(w.engines, func(e *engine) bool { return e.degree < 2 })
		})
	}
	if only := f.onlyClass; only != "" {
		out = slices.DeleteFunc(out, func(w nodeConfig) bool {
			return slices.ContainsFunc(w.engines, func(e *engine) bool { return e.class != only })
		})
	}
	return out
}

// singleDevice returns the engine of one device that may offload to all tiers of its node.
func (f *searchSpace) singleDevice(i int, d *Device) *engine {
	n, c := &f.nodes[i], f.problem.Constraints
	e := newEngine(f.model, d, 1, fabric{}, d.available(c), c)
	e.node, e.devices = i, []string{d.ID}
	if d.Kind == KindGPU {
		for _, o := range n.gpus() {
			if o.ID != d.ID && !o.UnifiedMemory {
				e.sources = append(e.sources, source{kind: TierDonor, where: o.ID, capacity: o.available(c), rate: min(o.Peer, d.Peer)})
			}
		}
	}
	e.sources = sortSources(append(e.sources, f.sharedTiers(i, d, 1)...))
	return e
}

// sharedTiers returns the offload tiers that g devices of a node share, as one of them sees them: host RAM, the
// RAM of other nodes, and the disk.
func (f *searchSpace) sharedTiers(i int, d *Device, g int) []source {
	n := &f.nodes[i]
	var out []source
	if d.Kind == KindGPU {
		if !d.UnifiedMemory {
			out = append(out, n.ramSource(d, g))
		}
		for _, r := range f.remote[n.ID] {
			out = append(out, source{
				kind: TierRemote, where: r.where, capacity: r.capacity / Bytes(g), space: r.lend / Bytes(g),
				rate: min(min(r.rate, n.Link.BytesPerSecond)/float64(g), d.HostToDevice),
			})
		}
	}
	disk := n.Disk / float64(g)
	if d.Kind == KindGPU {
		disk = min(disk, d.HostToDevice)
	}
	return append(out, source{kind: TierDisk, where: "disk", capacity: maxBytes, rate: disk})
}

func (n *Node) gpus() []*Device {
	var out []*Device
	for i := range n.Devices {
		if n.Devices[i].Kind == KindGPU {
			out = append(out, &n.Devices[i])
		}
	}
	slices.SortFunc(out, func(a, b *Device) int { return compareIDs(a.ID, b.ID) })
	return out
}

// tensorGroup returns a tensor-parallel group of g identical devices of one node, or nil if there can be none.
func (f *searchSpace) tensorGroup(i int, k identicalDevices, g int) *engine {
	n, c := &f.nodes[i], f.problem.Constraints
	if n.Ranks != RanksIdentical || !f.allowsDegree(g) || !(k.devices[0].Peer > 0) || k.devices[0].Kind != KindGPU {
		return nil
	}
	members := k.largest(g, c)
	d := members[0]
	e := newEngine(f.model, d, g, fabric{d.Peer, n.PeerLatency}, minAvailable(members, c), c)
	e.node = i
	for _, m := range members {
		e.devices = append(e.devices, m.ID)
	}
	slices.SortFunc(e.devices, compareIDs)
	e.sources = sortSources(f.sharedTiers(i, d, g))
	return e
}

// allowsDegree reports whether g devices can split the model's attention heads within the constraints.
func (f *searchSpace) allowsDegree(g int) bool {
	return f.model.Heads > 0 && f.model.Heads%g == 0 && g <= f.maxDegree()
}

// maxDegree returns the largest allowed size of a tensor-parallel group. Ranks cannot compute a coded state.
func (f *searchSpace) maxDegree() int {
	if f.model.isCoded() {
		return 1
	}
	return cmp.Or(f.problem.Constraints.MaxDegree, math.MaxInt)
}

// pipelineDevice returns the engine of one device in a pipeline of g devices inside node i.
func (f *searchSpace) pipelineDevice(i int, d *Device, available Bytes, g int) *engine {
	c := f.problem.Constraints
	e := newEngine(f.model, d, 1, fabric{}, available, c)
	e.node, e.devices = i, []string{d.ID}
	e.sources = sortSources(f.sharedTiers(i, d, g))
	return e
}

const fewDevices = 3 // with up to this many devices, every ordered choice is tried as a pipeline

// localPipelines returns the pipelines inside node i over devices that can reach each other.
func (f *searchSpace) localPipelines(i int, devices []*Device, boundary Bytes) []nodeConfig {
	n, c := &f.nodes[i], f.problem.Constraints
	var out []nodeConfig
	add := func(seq []*Device, engines []*engine) {
		w := nodeConfig{engines: engines}
		for k := 1; k < len(seq); k++ {
			w.links = append(w.links, float64(boundary)/min(seq[k-1].Peer, seq[k].Peer)+n.PeerLatency)
		}
		out = append(out, w)
	}
	if len(devices) <= fewDevices {
		seen := map[string]bool{}
		for _, seq := range deviceOrders(devices) {
			var key strings.Builder
			for _, d := range seq {
				fmt.Fprint(&key, int64(d.available(c)), d.specKey(), ";")
			}
			if seen[key.String()] {
				continue
			}
			seen[key.String()] = true
			shared := map[string]*engine{}
			engines := make([]*engine, len(seq))
			for k, d := range seq {
				same := fmt.Sprint(int64(d.available(c)), d.specKey())
				if shared[same] == nil {
					shared[same] = f.pipelineDevice(i, d, d.available(c), len(seq))
				}
				e := *shared[same]
				e.devices = []string{d.ID}
				engines[k] = &e
			}
			add(seq, engines)
		}
		return out
	}
	kinds := groupIdentical(devices)
	chain := func(k identicalDevices, g, of int) []*engine {
		members := k.largest(g, c)
		e := f.pipelineDevice(i, members[0], minAvailable(k.devices, c), of)
		engines := make([]*engine, g)
		for j, d := range members {
			one := *e
			one.devices = []string{d.ID}
			engines[j] = &one
		}
		return engines
	}
	for a, k := range kinds {
		for _, g := range degrees(len(k.devices)) {
			add(k.largest(g, c), chain(k, g, g))
		}
		for b, o := range kinds {
			if a != b {
				of := len(k.devices) + len(o.devices)
				seq := append(k.largest(len(k.devices), c), o.largest(len(o.devices), c)...)
				add(seq, append(chain(k, len(k.devices), of), chain(o, len(o.devices), of)...))
			}
		}
	}
	return out
}

// deviceOrders returns every ordered choice of two or more devices.
func deviceOrders(devices []*Device) [][]*Device {
	var out [][]*Device
	var extend func(chosen []*Device)
	extend = func(chosen []*Device) {
		if len(chosen) > 1 {
			out = append(out, slices.Clone(chosen))
		}
		for _, d := range devices {
			if !slices.Contains(chosen, d) {
				extend(append(slices.Clone(chosen), d))
			}
		}
	}
	extend(nil)
	return out
}

// islandConfigs returns the tensor-parallel groups over the nodes of an island. For each GPU model that several
// nodes have, the group contains all GPUs of that model.
func (f *searchSpace) islandConfigs(g Group, members []int) []nodeConfig {
	if f.usesAgentRanks(members) {
		return f.agentIslandConfigs(g, members)
	}
	var devices []*Device
	owner := map[*Device]int{}
	for _, i := range members {
		for _, d := range f.nodes[i].computing(f.model) {
			if d.Kind == KindGPU {
				devices = append(devices, d)
				owner[d] = i
			}
		}
	}
	var out []nodeConfig
	for _, k := range groupIdentical(devices) {
		if e := f.islandGroup(g, k, owner); e != nil && (f.onlyClass == "" || e.class == f.onlyClass) {
			out = append(out, nodeConfig{engines: []*engine{e}})
		}
	}
	return out
}

func (f *searchSpace) islandGroup(g Group, k identicalDevices, owner map[*Device]int) *engine {
	given := map[int]int{}
	var nodes []int
	var names []string
	for _, d := range k.devices {
		i := owner[d]
		if given[i] == 0 {
			nodes = append(nodes, i)
		}
		given[i]++
		names = append(names, f.nodes[i].Label()+"/"+d.ID)
	}
	d, rate := k.devices[0], g.BytesPerSecond
	if len(k.devices) > len(nodes) {
		rate = min(rate, d.Peer)
	}
	if len(nodes) < 2 || !f.allowsDegree(len(k.devices)) || !(rate > 0) {
		return nil
	}
	c := f.problem.Constraints
	e := newEngine(f.model, d, len(k.devices), fabric{rate, g.Latency}, minAvailable(k.devices, c), c)
	if !c.allowsClass(e.class) {
		return nil
	}
	e.node, e.nodes, e.devices = nodes[0], nodes, names
	for _, i := range nodes {
		own := slices.DeleteFunc(f.sharedTiers(i, d, given[i]), func(s source) bool { return s.kind == TierRemote })
		e.others = append(e.others, sortSources(own))
	}
	e.sources, e.others = e.others[0], e.others[1:]
	return e
}
