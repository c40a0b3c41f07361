// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

// CacheOpSet is the first op set that has caches.
const CacheOpSet = 8

// The names that all models with caches share.
const (
	// PastDim is the free dimension that counts the cached frames that a forward reads. It has no request
	// parameter. Request gives it its default, the capacity of the caches, and a stage lowers it with
	// WithPast. Only values inside blocks depend on it. A model whose caches are all Zeroed need not have it.
	PastDim = "past"
	// CachesDim is the free dimension that counts the videos whose caches a stage reserves.
	CachesDim = "caches"
	// HeaderInput is the per-step input [HeaderLength] f32 that names the content of the caches. The head
	// copies it to the travelling value HeaderTravel. Package model/causal defines its elements.
	HeaderInput  = "state"
	HeaderTravel = "state.header"
	HeaderLength = 60
)

// MaxSink and MaxWindow limit a request's sink and window, in latent frames.
const (
	MaxSink   = 256
	MaxWindow = 1024
)

// Cache is a sequence of frames that each block of a run keeps from one forward to the next.
//
// The block reads the retained frames as the input PastName. Its output AllName is a concat of these and
// the frames of the current chunk, in one contiguous sequence. The block may replace retained frames that it
// does not read. The graph is a pure function, but a caller may bind the input and the output to the same
// buffer, so that the retained frames are not copied.
type Cache struct {
	Name string
	// First and Last are the numbers of earliest and of latest frames to retain.
	First, Last Expr
	// Chunk is the number of frames that one forward appends.
	Chunk Expr
	// Zeroed is set if the cache starts with First+Last frames of zeros. Otherwise it starts empty, and a
	// forward reads min(PastDim, First+Last) frames.
	Zeroed bool
}

// PastName returns the name of the block's input with the retained frames.
func (c Cache) PastName() string { return c.Name + ".past" }

// AllName returns the name of the block's output with the retained and the new frames.
func (c Cache) AllName() string { return c.Name + ".all" }

// ProgramCache is a Cache at concrete dimensions.
type ProgramCache struct {
	Name               string
	First, Last, Chunk int64
	Zeroed             bool
	FrameBytes         tensor.Bytes
	// Past and All are the input and the output in the block's segment, and in its CachedSegment.Each.
	Past, All ValueID
}

// Bytes returns the aligned size of a buffer for the full cache and one chunk.
func (c ProgramCache) Bytes() tensor.Bytes {
	return Aligned(tensor.Bytes(c.First+c.Last+c.Chunk) * c.FrameBytes)
}

// HasCaches reports whether any block keeps values between forwards.
func (m *Model) HasCaches() bool {
	for i := range m.Runs {
		if len(m.Runs[i].Caches) > 0 {
			return true
		}
	}
	return false
}

// CacheBytes returns the size of one block's caches for one video. block counts over all runs.
func (p *Program) CacheBytes(block int) (n tensor.Bytes) {
	run, _, ok := p.Model.BlockAt(block)
	if !ok {
		return 0
	}
	for _, c := range p.Runs[run].Caches {
		n += c.Bytes()
	}
	return n
}

// WithPast returns the program for a forward that reads the given number of cached frames, which must not
// exceed p's. Only its blocks differ from p's, and their arenas are no larger. It returns p itself if the
// number is the same or the model has no PastDim.
func (p *Program) WithPast(frames int64) (*Program, error) {
	if current, ok := p.Dims[PastDim]; !ok || current == frames {
		return p, nil
	}
	free := Dims{}
	for _, d := range p.Model.Dims {
		if d.Derived == nil {
			free[d.Name] = p.Dims[d.Name]
		}
	}
	free[PastDim] = frames
	return p.Within(free)
}

// findValue returns the id of the named value, or -1.
func (g *Graph) findValue(name string) ValueID {
	return ValueID(slices.IndexFunc(g.Values, func(v Value) bool { return v.Name == name }))
}

// cachesAt evaluates the run's caches, and checks that their values consist of whole frames.
func (r *Run) cachesAt(dims Dims, compute tensor.DType) ([]ProgramCache, error) {
	var out []ProgramCache
	for _, c := range r.Caches {
		evaluated, err := c.evaluate(&r.Block, dims, compute)
		if err != nil {
			return nil, fmt.Errorf("cache %q of %s: %w", c.Name, r.Name, err)
		}
		out = append(out, evaluated)
	}
	return out, nil
}

func (c Cache) evaluate(block *Graph, dims Dims, compute tensor.DType) (ProgramCache, error) {
	counts, err := evalShape([]Expr{c.First, c.Last, c.Chunk}, dims)
	if err != nil {
		return ProgramCache{}, err
	}
	out := ProgramCache{
		Name: c.Name, First: counts[0], Last: counts[1], Chunk: counts[2], Zeroed: c.Zeroed,
		Past: block.findValue(c.PastName()), All: block.findValue(c.AllName()),
	}
	values, err := tensorsOf([]Value{block.Values[out.Past], block.Values[out.All]}, dims, compute)
	if err != nil {
		return out, err
	}
	past, all := values[0], values[1]
	held := out.First + out.Last
	if !c.Zeroed {
		held = min(held, dims[PastDim])
	}
	if out.Chunk < 1 || all.Bytes == 0 {
		return out, fmt.Errorf("%s %v must gain at least one frame in a forward", all.Name, all.Shape)
	}
	axis := slices.IndexFunc(all.Shape, func(n int64) bool { return n > 1 })
	if concat := block.findProducer(out.All); axis >= 0 && axis < concat.Attrs.Axis {
		return out, fmt.Errorf("%s %v must grow along its outermost axis, but grows along axis %d", all.Name, all.Shape, concat.Attrs.Axis)
	}
	out.FrameBytes = all.Bytes / tensor.Bytes(held+out.Chunk)
	if all.Bytes%tensor.Bytes((held+out.Chunk)*int64(all.DType.Size())) != 0 || past.Bytes != tensor.Bytes(held)*out.FrameBytes {
		return out, fmt.Errorf("%s %v and %s %v must have %d and %d frames of one size", past.Name, past.Shape, all.Name, all.Shape, held, held+out.Chunk)
	}
	if capacity := out.First + out.Last + out.Chunk; capacity > 4*maxElements/int64(out.FrameBytes) {
		return out, fmt.Errorf("%d frames of %v are too large", capacity, out.FrameBytes)
	}
	return out, nil
}

// findProducer returns the node that computes a value, or nil.
func (g *Graph) findProducer(id ValueID) *Node {
	for i := range g.Nodes {
		if slices.Contains(g.Nodes[i].Out, id) {
			return &g.Nodes[i]
		}
	}
	return nil
}

// isRetained reports whether an input of a concat is in place already if each cache has a single buffer.
func (s *Segment) isRetained(concat *Step, in ValueID) bool {
	at := s.Values[in].Place
	return at.Space == SpaceInput && slices.ContainsFunc(s.caches, func(c Cache) bool {
		return s.Values[concat.Out[0]].Name == c.AllName() && s.Values[s.Inputs[at.Index]].Name == c.PastName()
	})
}
