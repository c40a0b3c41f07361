// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"math"
	"slices"
)

// seconds is the time that a stage spends on arithmetic and on dequantising stored weights.
type seconds struct{ compute, expansion float64 }

func (s seconds) times(n int) seconds {
	return seconds{float64(s.compute * float64(n)), float64(s.expansion * float64(n))}
}

func (s seconds) plus(o seconds) seconds {
	return seconds{s.compute + o.compute, s.expansion + o.expansion}
}

// share is the cost of one piece of a model on one device of a group.
type share struct {
	weights, staging, scratch, cache Bytes
	seconds
}

// source is an offload tier from which one device of a stage streams weights.
type source struct {
	kind         TierKind
	where        string
	capacity     Bytes
	rate         float64
	pageable     Bytes // the last bytes of the capacity, which are copied at pageableRate
	pageableRate float64
	space        Bytes      // limit when rounding to whole blocks, if above capacity: all that a lender offers
	users        int        // for remote RAM: the number of members that read from the lender
	outlet       sharedLink // the lender's outgoing link, if it is a member of the same group
}

// engine is a device, a tensor-parallel group or a sequence-parallel group, priced for a model. A stage's time
// and memory follow from it.
type engine struct {
	node      int      // index into the sorted nodes; for a multi-node group, its first node
	nodes     []int    // all nodes of a multi-node group, or nil
	devices   []string // ids, prefixed with the node's name on an island
	degree    int
	available Bytes
	overlap   bool
	slots     int // maximum number of staging buffers for dequantisation
	inFlight  Bytes
	runs      [2]share // per block of the search's regions, on one device
	kinds     []share  // per kind of block, for a model with more than two runs
	fold      *fold    // that model's fold, or nil
	head      share
	tail      share
	sources   []source   // fastest first
	others    [][]source // tiers of an island's other nodes, which stream concurrently
	inlet     sharedLink // incoming link of a member that uses remote RAM
	strict    bool       // offloading is forbidden
	class     string
	peer      float64 // the device's Peer rate, for hops inside its node
	spread    float64 // relative uncertainty of compute
	published bool
	manual    *manualAllocation  // the user's allocation, or nil
	seqGroup  *seqGroup          // its sequence-parallel group, or nil
	shares    []float64          // each device's fraction of the weights; nil for identical devices
	seats     []DeviceAssignment // each device's node, for an island that agents can run
}

// ceilDiv returns n/g, rounded up to whole bytes.
func ceilDiv(n Bytes, g int) Bytes { return (n + Bytes(g) - 1) / Bytes(g) }

// partSeconds returns the time of a part on a device. Matrix products run at the measured rate, but no faster than
// their weights can be read. Attention has its own rate, and all other operations run at memory bandwidth.
func partSeconds(c Cost, d *Device, rate Rate) seconds {
	linear := max(c.Linear/rate.Linear, readSeconds(c, d))
	s := seconds{compute: linear + c.Attention/rate.Attention + float64(c.Elementwise)/d.Memory}
	if d.Kind == KindGPU {
		s.compute = max(s.compute, c.Issue)
	} else {
		s.compute += c.Issue
	}
	if c.DequantiseBytes > 0 && !d.MultipliesQuantised {
		s.expansion = float64(c.DequantiseBytes) / d.DequantiseRate
	}
	return s
}

// readSeconds returns the time in which a device's products read the weights of a part.
func readSeconds(c Cost, d *Device) float64 {
	if c.Staging > 0 && !d.MultipliesQuantised {
		return float64(c.Staging) / d.Memory
	}
	return float64(c.Weights) / d.Memory
}

// fabric is the interconnect over which a group's collectives run.
type fabric struct{ rate, latency float64 }

// allReduceSeconds returns the time of one block's ring all-reduces over g devices.
func (f fabric) allReduceSeconds(size Bytes, g int) float64 {
	steps := 2 * float64(g-1)
	return steps/float64(g)*float64(size)/f.rate + steps*f.latency
}

// newEngine prices the model on g devices like d. available is the smallest available memory among them.
func newEngine(m Model, d *Device, g int, f fabric, available Bytes, c Constraints) *engine {
	rate, _ := d.rate(m.ComputeDType, m.Tokens)
	e := &engine{
		degree: g, available: available, overlap: d.Overlap, slots: c.slots(), inFlight: Bytes(c.inFlight()),
		strict: c.Fit == FitStrict, class: d.NumericsClass(m.ComputeDType, g), peer: d.Peer, spread: d.spread(), published: d.Source == SourcePublished,
	}
	whole := func(p Cost) share {
		if d.MultipliesQuantised { // its staging buffers hold the quantised bytes
			p.Staging = min(p.Staging, p.Weights)
		}
		return share{p.Weights, p.Staging, p.Scratch, p.Cache, partSeconds(p, d, rate)}
	}
	e.head, e.tail = whole(m.Head), whole(m.Tail)
	for i, r := range m.Runs {
		e.runs[i+2-len(m.Runs)] = blockShare(whole(r.Block), r.Block, d, g, f)
	}
	if m.fold != nil {
		e.fold = m.fold
		for _, b := range m.fold.kinds {
			e.kinds = append(e.kinds, blockShare(whole(b), b, d, g, f))
		}
	}
	return e
}

// blockShare returns the cost of a block on each of g devices like d.
func blockShare(s share, c Cost, d *Device, g int, f fabric) share {
	if g > 1 {
		s.weights, s.staging = ceilDiv(s.weights, g), ceilDiv(s.staging, g)
		s.compute = s.compute/float64(g) + float64(c.Repeated)/d.Memory*(1-1/float64(g)) + f.allReduceSeconds(c.Collective, g)
		s.expansion /= float64(g)
	}
	return s
}

// stageCost is one stage priced on one engine.
type stageCost struct {
	compute, expansion float64 // seconds; expansion is only the dequantisation that compute does not hide
	stream, stall      float64 // seconds of copies, and the part of them that compute does not hide
	peak, weights      Bytes   // on each device; weights counts only resident bytes
	slots, ring        int
	streamed           [2]int // offloaded blocks per region
	mix                []int  // offloaded blocks per kind, for a folded model
	bytes              Bytes  // streamed to each device
}

func (c stageCost) total() float64 { return c.compute + c.expansion + c.stall }

// price returns the time and memory of a stage with x blocks of region 1 and y of region 2. It returns false if
// the stage does not fit. The cost is then that with all weights resident and one staging slot.
func (e *engine) price(x, y int, r role) (stageCost, bool) {
	if e.seqGroup != nil {
		return e.seqGroup.price(r, func(s *engine) (stageCost, bool) { return s.price(x, y, r) })
	}
	if e.fold != nil {
		return e.priceFolded(e.fold.stages[r][x*e.fold.width+y], r)
	}
	a, b := &e.runs[0], &e.runs[1]
	s := a.times(x).plus(b.times(y))
	weights := Bytes(x)*a.weights + Bytes(y)*b.weights
	var slot, scratch Bytes
	if x > 0 {
		slot, scratch = a.staging, a.scratch
	}
	if y > 0 {
		slot, scratch = max(slot, b.staging), max(scratch, b.scratch)
	}
	if r&first != 0 {
		s, weights = s.plus(e.head.seconds), weights+e.head.weights
		slot, scratch = max(slot, e.head.staging), max(scratch, e.head.scratch)
	}
	if r&last != 0 {
		s, weights = s.plus(e.tail.seconds), weights+e.tail.weights
		slot, scratch = max(slot, e.tail.staging), max(scratch, e.tail.scratch)
	}
	peak := weights + slot + scratch*e.inFlight + Bytes(x)*a.cache + Bytes(y)*b.cache
	c := stageCost{compute: s.compute, expansion: s.expansion, peak: peak, weights: weights}
	if slot > 0 {
		c.slots = 1
	}
	if e.manual != nil {
		return e.priceManual(c)
	}
	if peak > e.available {
		return e.streamed(c, x, y)
	}
	if slot > 0 && s.expansion > 0 && e.overlap && e.slots > 1 && peak+slot <= e.available {
		c.slots, c.peak, c.expansion = 2, peak+slot, max(0, s.expansion-s.compute)
	}
	return c, true
}

// streamed prices a stage whose weights do not all fit. It offloads as few bytes as possible, and chooses the
// faster of two rings: two buffers, which overlap copies with compute, or one buffer, which copies between blocks.
func (e *engine) streamed(c stageCost, x, y int) (stageCost, bool) {
	if e.strict || len(e.sources) == 0 {
		return c, false
	}
	best, ok := c, false
	for ring := 2; ring >= 1; ring-- {
		// A ring of one buffer streams at least the excess, and hides none of it.
		if ok && c.total()+e.streamSeconds(c.peak-e.available) >= best.total() {
			break
		}
		k1, k2, fits := e.minStreamed(c.peak-e.available, ring, x, y)
		if !fits {
			continue
		}
		bytes := Bytes(k1)*e.runs[0].weights + Bytes(k2)*e.runs[1].weights
		stream := e.streamSeconds(bytes)
		if math.IsInf(stream, 1) {
			continue
		}
		t := c
		t.ring, t.streamed, t.bytes, t.stream = ring, [2]int{k1, k2}, bytes, stream
		t.weights -= bytes
		t.peak += e.ringBytes(ring, k1, k2) - bytes
		if t.stall = stream; ring == 2 {
			t.stall = max(0, max(stream, e.sharedLinkSeconds(bytes, x+y))-(c.compute+c.expansion))
		}
		if !ok || t.total() < best.total() {
			best, ok = t, true
		}
	}
	return best, ok
}

func (e *engine) ringBytes(ring, k1, k2 int) Bytes {
	var slot Bytes
	if k1 > 0 {
		slot = e.runs[0].weights
	}
	if k2 > 0 {
		slot = max(slot, e.runs[1].weights)
	}
	return Bytes(ring) * slot
}

// minStreamed chooses the blocks to stream that free the excess bytes and make room for the ring buffer. It
// minimises their bytes, then the number from region 1.
func (e *engine) minStreamed(over Bytes, ring, x, y int) (k1, k2 int, ok bool) {
	w1, w2 := e.runs[0].weights, e.runs[1].weights
	best := Bytes(math.MaxInt64)
	for i := 0; i <= x; i++ {
		freed := Bytes(i) * w1
		if freed >= best {
			break
		}
		if i > 0 && freed >= over+Bytes(ring)*w1 {
			if freed < best {
				k1, k2, ok = i, 0, true
			}
			break // offloading more of either run only streams more bytes
		}
		if y == 0 {
			continue
		}
		need := over + e.ringBytes(ring, i, 1) - freed
		j := 1
		if need > w2 {
			if short := need - Bytes(y)*w2; short > 0 { // all of region 2 is not enough, so skip the values of i for which that stays true
				if i > 0 && w1 > 0 {
					i += int((min(short, over+Bytes(ring)*w1-freed) - 1) / w1)
				}
				continue
			}
			j = int((need + w2 - 1) / w2)
		}
		if bytes := freed + Bytes(j)*w2; j <= y && bytes < best {
			best, k1, k2, ok = bytes, i, j, true
		}
	}
	return k1, k2, ok
}

// streamSeconds returns the time to copy bytes to each device, or +Inf if the tiers cannot hold them.
func (e *engine) streamSeconds(bytes Bytes) float64 {
	t := copySeconds(e.sources, bytes)
	for _, o := range e.others {
		t = max(t, copySeconds(o, bytes))
	}
	return t
}

// copySeconds returns the time to copy bytes from sources, using the fastest first.
func copySeconds(sources []source, bytes Bytes) float64 {
	t := 0.0
	for _, s := range sources {
		n := min(bytes, s.capacity)
		t += s.seconds(0, n)
		if bytes -= n; bytes == 0 {
			return t
		}
	}
	if bytes == 0 {
		return t
	}
	return math.Inf(1)
}

// tiers returns where a stage's blocks are stored. A block that spans two tiers counts in the one that holds
// most of it.
func (e *engine) tiers(c stageCost, x, y int) []Tier {
	if e.manual != nil {
		return append([]Tier{{Kind: TierDevice, Where: e.devices[0], Blocks: x + y - c.streamed[0] - c.streamed[1], Bytes: c.weights}}, e.manual.tiers...)
	}
	resident := x + y - c.streamed[0] - c.streamed[1]
	out := []Tier{{Kind: TierDevice, Where: e.devices[0], Blocks: resident, Bytes: c.weights}}
	left, blocks := c.bytes, c.streamed[0]+c.streamed[1]
	for _, s := range e.sources {
		if left == 0 && blocks == 0 {
			break
		}
		n := min(left, s.capacity)
		if n == 0 && left > 0 {
			continue
		}
		k := blocks
		if c.bytes > 0 && n < left {
			k = min(blocks, int(math.Round(float64(c.streamed[0]+c.streamed[1])*float64(n)/float64(c.bytes))))
		}
		out = append(out, Tier{Kind: s.kind, Where: s.where, Blocks: k, Bytes: n, Seconds: s.seconds(0, n)})
		left, blocks = left-n, blocks-k
	}
	return out
}

// sortSources removes unusable tiers and sorts the others stably, fastest first.
func sortSources(s []source) []source {
	s = slices.DeleteFunc(s, func(s source) bool { return !(s.rate > 0) || s.capacity <= 0 })
	slices.SortStableFunc(s, func(a, b source) int { return cmp.Compare(b.rate, a.rate) })
	return s
}

// hopCost returns a node's hop time, in seconds, for a boundary of this size.
func hopCost(b Bytes, l Link) float64 { return float64(b)/l.BytesPerSecond + l.Latency }

// endpointHops returns the seconds of the transfers between the endpoint and a stage with role r.
func endpointHops(m Model, l Link, r role) float64 {
	t := 0.0
	if r&first != 0 {
		t += hopCost(m.Input, l)
	}
	if r&last != 0 {
		t += hopCost(m.Output, l)
	}
	return t
}

// shape is the number of blocks in the search's two regions. A model with a single run has only region 2.
type shape struct{ n1, n2 int }

func shapeOf(m Model) shape {
	if len(m.Runs) == 1 {
		return shape{0, m.Runs[0].Count}
	}
	return shape{m.Runs[0].Count, m.Runs[1].Count}
}

func (s shape) width() int { return s.n2 + 1 }
func (s shape) cells() int { return (s.n1 + 1) * (s.n2 + 1) }

// regions converts x blocks of region 1 and y of region 2 to numbers of blocks per run.
func (m Model) regions(x, y int) [2]int {
	if len(m.Runs) == 1 {
		return [2]int{y, 0}
	}
	return [2]int{x, y}
}
