// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Area identifies one of a member's buffers.
type Area uint8

// The areas.
const (
	Model  Area = iota // constants and travelling values, each whole in its own named buffer
	State              // a block's input state
	Next               // a block's output state
	Early              // results of the first Once and Keys, which may run while the previous block ends
	Late               // all other values that pass between pieces
	Cached             // results of Invariant
	Window             // values that members exchange
	Areas
)

var areaNames = [Areas]string{"constants", "input state", "output state", "early results", "intermediate results", "step-invariant results", "exchange window"}

// String returns the area's name for messages, such as "input state".
func (a Area) String() string { return areaNames[a] }

// place is the location of a value. Head groups are stored one after another.
type place struct {
	area   Area
	at     tensor.Bytes
	rows   int64
	row    tensor.Bytes // the size of one row of one head group
	groups int
	of     string // the name of a travelling value, in Model
	// On a sharded member, only the head groups in complete have all rows. The others have the rows with the
	// indices in own. If own is nil, all groups have all rows.
	own      rows
	complete Span
	// sliced is set if every member computes all rows of the value, but stores only the rows in own. It holds the
	// value's tokens.
	sliced rows
}

// hasAllRows reports whether all rows of head group g are stored.
func (p place) hasAllRows(g int) bool {
	return p.own == nil || p.complete.First <= int64(g) && int64(g) < p.complete.End
}

// hasRows reports whether the rows with the given indices are stored for head group g.
func (p place) hasRows(g int, indices Span) bool {
	return p.hasAllRows(g) || slices.ContainsFunc(p.own, func(s Span) bool { return s.intersect(indices) == indices })
}

// groupOffset returns the offset of the rows of head group g.
func (p place) groupOffset(g int) tensor.Bytes {
	complete := tensor.Bytes(g)
	if p.own != nil {
		complete = tensor.Bytes(p.complete.intersect(Span{End: int64(g)}).Len())
	}
	stride := func(n int64) tensor.Bytes { return graph.Aligned(tensor.Bytes(n) * p.row) }
	return p.at + complete*stride(p.rows) + (tensor.Bytes(g)-complete)*stride(p.own.count())
}

// rowOffset returns the offset of a stored row of head group g, by its index in the value.
func (p place) rowOffset(g int, index int64) tensor.Bytes {
	if !p.hasAllRows(g) {
		index = rows(p.own.indicesIn(Span{End: index})).count()
	}
	return p.groupOffset(g) + tensor.Bytes(index)*p.row
}

func (p place) bytes() tensor.Bytes { return p.groupOffset(p.groups) - p.at }

// sizedBlock is a block at the dimensions of a request, with locations for the values that pass between
// its pieces.
type sizedBlock struct {
	*block
	storage     storage
	schedule    schedule
	skip        []bool // by node: unused on this member; may be nil
	groups      int    // of heads
	compute     tensor.DType
	places      map[graph.ValueID]place
	finalPlaces map[graph.ValueID]place // for outputs that are first stored in Kept
	sizes       [Areas]tensor.Bytes
	items       []Item
	lateSlots   []lateSlot // see putReusing
}

// Item is one head group of a value that members exchange: keys, values, or with NewByHeads also queries
// and attention results. With a coded state it is the codes of one encode, and each of its rows is a tile.
type Item struct {
	ProducedAt  int // the exchange whose Keys step computes it
	Needed      int // the first exchange whose Heads step reads it
	Group       int
	tokens      rows
	queryTokens []rows // tokens that attend to it
	// Result marks the output of an attention that is partitioned by heads. Each member receives its own
	// rows from the member that computed the group.
	Result bool
	// HeadWidth is the number of elements in one head of K or V. It is 0 for other items.
	HeadWidth int64
	// Element is the size of one element in bytes.
	Element int
	place
}

// ByteRange is a byte range in the window or another area.
type ByteRange struct{ At, Bytes tensor.Bytes }

// IsReceivedBy reports whether a member with the tokens of own receives the item. That includes members that
// only contribute rows: waiting for the others' rows keeps them from running ahead.
func (i *Item) IsReceivedBy(own Span) bool {
	return slices.ContainsFunc(append(i.queryTokens, i.tokens), func(r rows) bool { return len(r.indicesIn(own)) > 0 })
}

// Bytes returns the size of all rows of the item.
func (i *Item) Bytes() tensor.Bytes { return tensor.Bytes(i.rows) * i.row }

// headGroups returns the largest number of equal groups, at most want, into which a block's heads can be
// split.
func (b *block) headGroups(want int) int {
	var counts []int64
	count := func(id graph.ValueID) {
		v := &b.values[id]
		if g, _ := v.grid(v.rows); g.sub == 1 && g.axis+2 < len(v.shape) {
			counts = append(counts, v.shape[g.axis+1])
		} else if v.rows.count() > 0 {
			counts = append(counts, 1)
		}
	}
	for i := range b.Nodes {
		n := &b.Nodes[i]
		if !b.needsExchange(n) {
			continue
		}
		count(n.Out[0])
		for k, id := range n.In[:3] {
			if k == 0 && !b.byHeads {
				count(id)
				continue
			}
			if b.values[id].rows == nil {
				return 1
			}
			for count(id); id != b.exchangeSource(id); {
				id = b.Nodes[b.producer[id]].In[0]
				count(id)
			}
		}
	}
	for want = max(want, 1); slices.ContainsFunc(counts, func(n int64) bool { return n%int64(want) != 0 }); want-- {
	}
	return want
}

// layOut assigns locations to the values that pass between the pieces of a block. state is the block's
// input state.
func (b *block) layOut(d schedule, groups int, compute tensor.DType, state []graph.Tensor, stored storage) *sizedBlock {
	s := &sizedBlock{block: b, storage: stored, schedule: d, groups: groups, compute: compute, places: map[graph.ValueID]place{}, finalPlaces: map[graph.ValueID]place{}}
	for _, v := range state {
		if i := slices.IndexFunc(b.Inputs, func(id graph.ValueID) bool { return b.values[id].name == v.Name }); i >= 0 {
			s.put(b.Inputs[i], State, 1)
		} else {
			s.sizes[State] += graph.Aligned(stored.stateBytes(v))
		}
	}
	needed, queryTokens := make([]int, len(b.values)), make([][]rows, len(b.values))
	crosses, wide := make([]bool, len(b.values)), make([]int64, len(b.values))
	for i := len(b.Nodes) - 1; i >= 0; i-- {
		n := &b.Nodes[i]
		if !d.live[i] {
			continue
		}
		for k, id := range b.dependencies(n) {
			if by := b.producer[id]; by >= 0 && !d.isRecomputed(by) && (d.stepOf[by] != d.stepOf[i] || d.isRecomputed(i)) {
				crosses[id] = true
			}
			if b.needsExchange(n) && slices.Contains(b.exchangedInputs(n), k) {
				needed[id] = d.stepOf[i].Exchange
				queryTokens[id] = append(queryTokens[id], b.values[n.Out[0]].rows)
				if of := b.values[n.In[k]].shape; k > 0 {
					wide[id] = of[len(of)-1]
				}
			}
		}
	}
	for k, id := range b.Outputs {
		if k < len(b.travelNames) && b.travelNames[k] != "" {
			s.put(id, Model, 1)
			p := s.places[id]
			p.at, p.of = 0, b.travelNames[k]
			s.places[id] = p
		} else {
			s.putOutput(k)
		}
		if by := b.producer[id]; d.stepOf[by].Kind == Invariant {
			s.finalPlaces[id] = s.places[id]
			s.put(id, Cached, 1)
		}
	}
	var lastReaders []Step
	if stored.shard != nil {
		lastReaders = b.lastReaders(d)
	}
	for i := range b.Nodes {
		for _, id := range b.Nodes[i].Out {
			v := &b.values[id]
			switch _, out := s.places[id]; {
			case out || !d.live[i]:
			case b.isCodes(id):
				s.put(id, Window, 1)
				s.items = append(s.items, Item{ProducedAt: d.stepOf[i].Exchange, Needed: d.stepOf[i].Exchange, tokens: v.rows, place: s.places[id]})
			case d.sent[id] && !b.isCoded:
				s.put(id, Window, groups)
				for g := range groups {
					s.items = append(s.items, Item{ProducedAt: d.stepOf[i].Exchange, Needed: needed[id], Group: g, tokens: v.rows, queryTokens: queryTokens[id], HeadWidth: wide[id], Element: v.kind.DType(compute).Size(), place: s.places[id]})
				}
			case !crosses[id]:
			case d.stepOf[i].Kind == Heads && v.rows != nil && b.byHeads:
				s.put(id, Window, groups)
				for g := range groups {
					s.items = append(s.items, Item{ProducedAt: d.stepOf[i].Exchange, Needed: d.stepOf[i].Exchange, Result: true, Group: g, tokens: v.rows, place: s.places[id]})
				}
			case d.stepOf[i].Kind == Invariant:
				s.put(id, Cached, 1)
			case d.stepOf[i].Kind == Heads && v.rows != nil:
				s.put(id, Late, groups)
			case stored.shard != nil: // Its blocks do not overlap, so it needs no Early.
				s.putReusing(id, lastReaders[id])
			case d.stepOf[i].Exchange == 0 && d.stepOf[i].Kind <= Keys:
				s.put(id, Early, 1)
			default:
				s.put(id, Late, 1)
			}
		}
	}
	slices.SortStableFunc(s.items, func(a, b Item) int {
		if a.Needed != b.Needed {
			return a.Needed - b.Needed
		}
		return a.Group - b.Group
	})
	return s
}

// putOutput places output k in Next. The head may compute a stream for all tokens, such as text that attends to itself.
// A sharded member stores only its own rows of that too.
func (s *sizedBlock) putOutput(k int) {
	id := s.Outputs[k]
	if v := &s.values[id]; s.storage.shard != nil && v.rows == nil && k < len(s.outputTokens) && s.outputTokens[k].count() > 0 {
		s.putRows(id, s.outputTokens[k], Next, 1)
		p := s.places[id]
		p.sliced = s.outputTokens[k]
		s.places[id] = p
		return
	}
	s.put(id, Next, 1)
}

func (s *sizedBlock) put(id graph.ValueID, area Area, groups int) {
	s.putRows(id, s.values[id].rows, area, groups)
}

// putRows places a value at the end of an area. r holds the tokens of its rows.
func (s *sizedBlock) putRows(id graph.ValueID, r rows, area Area, groups int) {
	v := &s.values[id]
	p := place{area: area, at: s.sizes[area], rows: 1, groups: groups}
	all := tensor.Bytes(elements(v.shape) * int64(v.kind.DType(s.compute).Size()))
	if n := r.count(); n > 0 {
		p.rows = n
	}
	p.row = all / tensor.Bytes(p.rows) / tensor.Bytes(groups)
	if of := s.storage.shard; of != nil && r.count() > 0 && area != Model && !(area == Next && s.storage.hasAllOutputs) {
		p.own = r.indicesIn(of.Tokens[of.member])
		if area == Window {
			p.complete = of.Groups(groups)[of.member]
		}
	}
	s.places[id] = p
	s.sizes[area] += graph.Aligned(p.bytes())
}

// attentionSets returns a comparable key for the sets of tokens that attend to each other.
func (s *sizedBlock) attentionSets() string {
	var all []string
	for i := range s.items {
		var own rows
		for _, t := range s.items[i].tokens {
			if !slices.Contains(own, t) {
				own = own.add(t)
			}
		}
		if key := fmt.Sprint(own); !slices.Contains(all, key) {
			all = append(all, key)
		}
	}
	slices.Sort(all)
	return fmt.Sprint(all)
}

// shiftWindow adds an offset to all locations in the window.
func (s *sizedBlock) shiftWindow(by tensor.Bytes) {
	for id, p := range s.places {
		if p.area == Window {
			p.at += by
			s.places[id] = p
		}
	}
	for i := range s.items {
		s.items[i].at += by
	}
}
