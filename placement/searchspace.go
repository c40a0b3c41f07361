// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// searchSpace is a problem prepared for the search: its nodes are sorted and priced for one block table.
type searchSpace struct {
	problem         Problem
	model           Model // folded to one or two runs
	nodes           []Node
	endpointLinks   []Link   // per node
	barred          []Reason // per node: the reason that excludes it, if any
	auto            *automaton
	onlyClass       string                   // numerics class that every engine must have, or empty
	remote          map[NodeID][]remoteOffer // remote RAM from which each node may stream
	quotas          map[int][]remoteQuota    // remote RAM from which each node may stream as a member
	tables          map[string]*table        // by specifications and boundary size
	keys            []string                 // per node: its specKey
	bound           bool                     // the limit on nodes changed the plan
	lostNodes       map[int]bool             // nodes that are left out
	noRemoteMemory  bool                     // other nodes' RAM may not be used
	smallExcluded   bool                     // excludeSmallNodes has run
	islands         map[int]int              // maps a node to its island's index in problem.Groups
	racks           []int                    // per node: its rack in problem.Groups, or -1; nil if no node has one
	pairs           map[[2]NodeID]*PeerLink  // measured links
	lowerBoundSpace *lazySpace
	seqGroups       []*seqGroup          // groups that replace their nodes
	seqGroupCache   map[string]*seqGroup // groups with their tables, by nodes
}

// remoteOffer is RAM of another node from which a node may stream weights.
type remoteOffer struct {
	where    string
	capacity Bytes
	rate     float64 // this user's share of the lender's NIC
	lend     Bytes   // all RAM that the lender offers
}

func newSearchSpace(p Problem, nodes []Node, m Model) *searchSpace {
	f := &searchSpace{
		problem: p, model: m, nodes: nodes, auto: newAutomaton(len(m.Runs) == 2), tables: map[string]*table{}, keys: make([]string, len(nodes)),
		lostNodes: map[int]bool{}, islands: map[int]int{}, pairs: map[[2]NodeID]*PeerLink{}, lowerBoundSpace: &lazySpace{}, seqGroupCache: map[string]*seqGroup{},
	}
	f.barred, f.endpointLinks = p.eligible(nodes, m), EndpointLinks(nodes)
	for g, group := range p.Groups {
		for _, id := range group.Nodes {
			i := indexOf(nodes, id)
			switch {
			case i < 0:
			case group.Kind == GroupIsland:
				f.islands[i] = g
			default:
				if f.racks == nil {
					f.racks = slices.Repeat([]int{-1}, len(nodes))
				}
				f.racks[i] = g
			}
		}
	}
	for i := range p.Links {
		l := &p.Links[i]
		f.pairs[[2]NodeID{l.From, l.To}] = l
	}
	for i := range nodes {
		f.keys[i] = nodes[i].specKey()
	}
	return f
}

// newPricedSearchSpace returns a search space with all nodes priced at once.
func newPricedSearchSpace(p Problem, nodes []Node, m Model) *searchSpace {
	f := newSearchSpace(p, nodes, m)
	f.priceNodes()
	return f
}

// priceNodes prices the nodes and excludes those that cannot hold a block.
func (f *searchSpace) priceNodes() {
	if !f.smallExcluded {
		f.smallExcluded = true
		f.barred = slices.Clone(f.barred)
		f.excludeSmallNodes()
	}
}

// rackOf returns the index of a node's rack in the problem's groups, and whether it has one.
func (f *searchSpace) rackOf(node int) (int, bool) {
	if f.racks == nil || f.racks[node] < 0 {
		return 0, false
	}
	return f.racks[node], true
}

func indexOf(nodes []Node, id NodeID) int {
	return slices.IndexFunc(nodes, func(n Node) bool { return n.ID == id })
}

// excludeSmallNodes excludes the nodes that cannot hold one block, either alone or in their multi-node
// tensor-parallel group.
func (f *searchSpace) excludeSmallNodes() {
	s := shapeOf(f.model)
	together := map[int]bool{}
	for g, list := range f.islandMembers() {
		configs := f.islandConfigs(f.problem.Groups[g], list)
		if len(configs) > 0 {
			c := class{table: newTable(s, configs)}
			together[g] = c.usable(s)
		}
	}
	for i := range f.nodes {
		if f.barred[i].Kind != "" {
			continue
		}
		g, ok := f.islands[i]
		c := class{table: f.table(i, f.model.maxBoundary())}
		if !c.usable(s) && !(ok && together[g]) && !f.holdsAnyBlock(i) {
			f.barred[i] = Reason{ReasonMemory, fmt.Sprintf("%s for weights, less than one block", f.resident(i))}
		}
	}
}

// holdsAnyBlock reports whether node i can hold a block of any run of a folded model.
func (f *searchSpace) holdsAnyBlock(i int) bool {
	if f.model.fold == nil {
		return false
	}
	for _, w := range f.table(i, f.model.maxBoundary()).configs {
		for k := range f.model.fold.kinds {
			count := make([]int, len(f.model.fold.kinds))
			count[k] = 1
			if _, ok := w.engines[0].priceMix(count, 0); ok && len(w.engines) == 1 {
				return true
			}
		}
	}
	return false
}

// maxBoundary returns the largest boundary size of the runs.
func (m Model) maxBoundary() Bytes {
	_, high := m.boundaryRange()
	return high
}

// specKey returns a cache key of all specifications that the node's table depends on.
func (n *Node) specKey() string {
	b := make([]byte, 0, 256)
	for _, f := range []float64{float64(n.RAM), float64(n.PageableRAM), n.Disk, n.HostBus, n.PeerLatency} {
		b = strconv.AppendFloat(append(b, ' '), f, 'x', -1, 64)
	}
	for i := range n.Devices {
		d := &n.Devices[i]
		if n.Host == "" { // per-device nodes of one host must get equal keys
			b = append(b, d.ID...)
		}
		b = strconv.AppendInt(append(b, ' '), int64(d.Allocatable), 10)
		b = strconv.AppendInt(append(b, ' '), int64(d.Reserve), 10)
		b = append(b, d.specKey()...)
		b = append(b, ';')
	}
	return string(b)
}

// table returns the options of node i. Nodes with equal specifications share one table.
func (f *searchSpace) table(i int, boundary Bytes) *table {
	var b strings.Builder
	fmt.Fprintf(&b, "%s#%d#%s", f.keys[i], int64(boundary), f.onlyClass)
	for _, r := range f.remote[f.nodes[i].ID] {
		fmt.Fprintf(&b, "#%s %d %v %v", r.where, int64(r.capacity), r.rate, f.nodes[i].Link.BytesPerSecond)
	}
	key := b.String()
	t := f.tables[key]
	if t == nil {
		t = newTable(shapeOf(f.model), f.nodeConfigs(i, boundary))
		f.tables[key] = t
		f.problem.Budget.spend(stageWork * roles * shapeOf(f.model).cells() * len(t.configs))
	}
	return t
}

// linkModel approximates the links as a star: one boundary size for every split point, and one hop time for
// each node. It is exact if the real network is such a star.
type linkModel struct {
	boundary   Bytes
	hop        func(node int) float64
	optimistic bool // use the best link of an island's nodes instead of the worst
}

// usableNodes lists the nodes that the search may use.
func (f *searchSpace) usableNodes() []int {
	f.priceNodes()
	var out []int
	for i := range f.nodes {
		if f.barred[i].Kind == "" && !f.lostNodes[i] {
			out = append(out, i)
		}
	}
	return out
}

// withoutNode returns the search space after the loss of one node.
func (f *searchSpace) withoutNode(node int) *searchSpace {
	g := *f
	g.lostNodes = map[int]bool{node: true}
	for i := range f.lostNodes {
		g.lostNodes[i] = true
	}
	return &g
}

// restrictedTo returns the search space with only these nodes.
func (f *searchSpace) restrictedTo(nodes []int) *searchSpace {
	g := *f
	g.lostNodes = map[int]bool{}
	for i := range f.nodes {
		if !slices.Contains(nodes, i) {
			g.lostNodes[i] = true
		}
	}
	return &g
}

// units returns the usable nodes, grouped as the dynamic program visits them.
func (f *searchSpace) units(v linkModel) []unit {
	classes := map[string]*class{}
	classOf := func(t *table, key string, link Link, hop float64) *class {
		key += fmt.Sprintf("@%v %v %v", link.BytesPerSecond, link.Latency, hop)
		c := classes[key]
		if c == nil {
			c = &class{table: t, link: link, hop: hop}
			for r := range role(roles) {
				c.edge[r] = endpointHops(f.model, link, r)
			}
			classes[key] = c
		}
		return c
	}
	var out []unit
	members := map[int][]int{}
	for _, i := range f.usableNodes() {
		if g, ok := f.islands[i]; ok {
			members[g] = append(members[g], i)
			continue
		}
		t := f.table(i, v.boundary)
		out = append(out, unit{members: []*host{{classOf(t, fmt.Sprintf("%p", t), f.endpointLinks[i], v.hop(i)), []int{i}}}})
	}
	for g := range f.problem.Groups {
		list := members[g]
		if len(list) == 0 {
			continue
		}
		// All members get the same hop time, so that sorting keeps them together.
		hop, worst := v.hop(list[0]), f.endpointLinks[list[0]]
		for _, i := range list {
			if h := v.hop(i); (h < hop) == v.optimistic {
				hop = h
			}
			if l := f.endpointLinks[i]; hopCost(f.model.Input, l) > hopCost(f.model.Input, worst) {
				worst = l
			}
		}
		u := unit{}
		for _, i := range list {
			t := f.table(i, v.boundary)
			u.members = append(u.members, &host{classOf(t, fmt.Sprintf("%p", t), f.endpointLinks[i], hop), []int{i}})
		}
		if configs := f.islandConfigs(f.problem.Groups[g], list); len(configs) > 0 {
			t := newTable(shapeOf(f.model), configs)
			u.whole = &host{classOf(t, fmt.Sprintf("%p", t), worst, hop), list}
		}
		out = append(out, u)
	}
	for _, t := range f.seqGroups {
		if t.table == nil {
			t.table = newTable(shapeOf(f.model), []nodeConfig{{engines: []*engine{f.groupEngine(t)}}})
		}
		lead := t.nodes[0]
		out = append(out, unit{members: []*host{{classOf(t.table, fmt.Sprintf("%p", t), f.endpointLinks[lead], v.hop(lead)), t.nodes}}})
	}
	return out
}

// stagePart is one stage of a pipeline before it is priced.
type stagePart struct {
	engine *engine
	x, y   int
}

// stagesOf turns the choices of a search, made on these or equivalent nodes, into stages on the nodes of this
// search space.
func (f *searchSpace) stagesOf(fd solution, boundary Bytes) []stagePart {
	var out []stagePart
	s := shapeOf(f.model)
	for _, c := range fd.choices {
		if len(c.host.nodes) > 1 {
			o := bestWithin(c.host.table.parts.at(c.role, c.x*s.width()+c.y), fd.x)
			out = append(out, stagePart{c.host.table.configs[o.config].engines[0], c.x, c.y})
			continue
		}
		i := c.host.nodes[0]
		o := bestWithin(f.table(i, boundary).parts.at(c.role, c.x*s.width()+c.y), fd.x)
		for _, st := range f.nodeConfigs(i, boundary)[o.config].stages(c.role, c.x, c.y, o.x) {
			out = append(out, stagePart{st.engine, st.x, st.y})
		}
	}
	return out
}

// bestWithin returns the option with the smallest total time s whose bottleneck x is within the limit. If there
// is none, it returns the option with the smallest x.
func bestWithin(options []option, limit float64) option {
	for _, o := range options {
		if o.x <= limit*(1+1e-12) {
			return o
		}
	}
	return options[len(options)-1]
}

// islandMembers returns the usable nodes of each island (multi-node tensor-parallel group), by the index of its
// group.
func (f *searchSpace) islandMembers() map[int][]int {
	out := map[int][]int{}
	for _, i := range f.usableNodes() {
		if g, ok := f.islands[i]; ok {
			out[g] = append(out[g], i)
		}
	}
	return out
}
