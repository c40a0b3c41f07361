// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"fmt"

	"github.com/distorch/distorch/internal/base/bytesize"
)

// Bytes is a size in bytes. Texts show decimal units: 1 GB is 1e9 bytes.
type Bytes int64

// String formats the size as "23.8 GB", "31.0 MB" or "512 B". The largest unit is GB.
func (b Bytes) String() string { return bytesize.Decimal(int64(b), 1000, bytesize.Giga) }

// DType names a compute or storage dtype: "f32", "bf16", "f16", "f8_e4m3".
type DType string

// Model is the block table of one checkpoint: the cost of each of its blocks for one workload.
type Model struct {
	Name               string
	ComputeDType       DType
	StoredDType        DType   // dtype of the weights in the file, used only in advice
	Runs               []Run   // in execution order
	Head, Tail         Cost    // run by the first and the last stage
	Vec                Bytes   // values that are sent with every boundary, such as the modulation vector
	Input              Bytes   // endpoint to first stage, per forward
	Output             Bytes   // last stage to endpoint, per forward
	Tokens             float64 // per forward, for looking up rates; 0 selects each curve's largest size
	fold               *fold   // set if Runs merges several real runs into one
	Heads              int     // attention heads, which a tensor-parallel degree must divide; 0 forbids tensor parallelism
	MinorTokenFraction float64 // fraction of the tokens in secondary streams, such as text, which one member can take entirely
	MinStep            float64 // seconds in which the client prepares a forward while the cluster computes it
	Coded              CodedState
	Caches             Caches
	Shards             ShardCost
}

// Run is a sequence of identical blocks.
type Run struct {
	Name     string
	Count    int
	Block    Cost  // of one block
	Boundary Bytes // size of the activation that leaves each block, without Model.Vec
}

// Cost is the memory and work that one block, the head or the tail needs for one forward of the workload.
type Cost struct {
	Weights         Bytes   // in their stored format
	Staging         Bytes   // dequantised or packed weights in a staging buffer; 0 if the engine uses the stored bytes
	DequantiseBytes Bytes   // stored bytes that are dequantised in every forward
	Linear          float64 // FLOPs in matrix products with weights
	Attention       float64 // FLOPs in attention
	Elementwise     Bytes   // memory traffic of all other operations: norms, modulation and activation functions
	Scratch         Bytes   // peak of the live activations of one forward, including its input and output
	Cache           Bytes   // cache of a causal model's block, which stays on the compute device even if the block is offloaded
	Collective      Bytes   // partial sums in both all-reduces of a tensor-parallel block
	Repeated        Bytes   // extra memory traffic under tensor parallelism: each of g devices has Elementwise/g + Repeated*(1-1/g)
	Query           Bytes   // Q of all tokens that attend to each other in one block
	KeyValue        Bytes   // K and V of these tokens; 0 if the block does not support sequence parallelism
	MinorWeights    Bytes   // the part of Weights that only the Model.MinorTokenFraction tokens use, which members without them do not load
	Issue           float64 // seconds in which the host issues the operations; they overlap with a GPU's work, but not a CPU's
	Coded           CodedCost
}

// Blocks returns the number of blocks in all runs.
func (m Model) Blocks() int {
	n := 0
	for _, r := range m.Runs {
		n += r.Count
	}
	return n
}

// Weights returns the size of the whole model in its stored format.
func (m Model) Weights() Bytes {
	w := m.Head.Weights + m.Tail.Weights
	for _, r := range m.Runs {
		w += Bytes(r.Count) * r.Block.Weights
	}
	return w
}

// BlockName returns the name of the block with global index i, such as "double 3".
func (m Model) BlockName(i int) string {
	for _, r := range m.Runs {
		if i < r.Count {
			return fmt.Sprintf("%s %d", r.Name, i)
		}
		i -= r.Count
	}
	return "none"
}

const (
	maxBlocks = 1000
	maxTiles  = 1 << 24
	maxCells  = 16384
	maxBytes  = Bytes(1) << 50
	maxFLOPs  = 1e24
	minRate   = 1
	maxRate   = 1e18
	maxNodes  = 1024
)

// ModelError reports an invalid field of a [Model].
type ModelError struct {
	Model, Field, Problem string
}

func (e *ModelError) Error() string {
	return fmt.Sprintf("model %s: %s: %s", e.Model, e.Field, e.Problem)
}

// Validate checks the range of every field. The error is a *[ModelError].
func (m Model) Validate() error {
	bad := func(field, format string, args ...any) error {
		return &ModelError{Model: m.Name, Field: field, Problem: fmt.Sprintf(format, args...)}
	}
	if m.ComputeDType == "" {
		return bad("compute dtype", "empty: name one, such as bf16")
	}
	if !(m.MinorTokenFraction >= 0 && m.MinorTokenFraction < 1) {
		return bad("lesser tokens", "%g of all: must be 0 or more, and less than 1", m.MinorTokenFraction)
	}
	if !(m.MinStep >= 0 && m.MinStep <= maxOverheadSeconds) {
		return bad("minimum step", "%g s is out of range", m.MinStep)
	}
	if c := m.Coded; c != (CodedState{}) && (min(c.Bits, c.Tiles, c.MaxChunks) < 1 || c.Tiles > maxTiles) {
		return bad("coded state", "%d bits, %d tiles and %d chunks: each must be 1 or more, with at most %d tiles", c.Bits, c.Tiles, c.MaxChunks, maxTiles)
	}
	if len(m.Runs) < 1 || len(m.Runs) > maxRuns {
		return bad("runs", "%d runs of blocks: must be 1 to %d", len(m.Runs), maxRuns)
	}
	for i, r := range m.Runs {
		field := fmt.Sprintf("run %d (%s)", i, r.Name)
		if r.Count < 1 || r.Count > maxBlocks {
			return bad(field, "%d blocks: must be 1 to %d", r.Count, maxBlocks)
		}
		if r.Boundary < 0 || r.Boundary > maxBytes {
			return bad(field, "boundary of %d bytes is out of range", int64(r.Boundary))
		}
		if what := r.Block.invalid(); what != "" {
			return bad(field, "%s", what)
		}
	}
	if shapeOf(m.folded(true)).cells() > maxCells {
		return bad("runs", "product of the run lengths is over %d", maxCells)
	}
	for _, c := range []struct {
		name string
		cost Cost
	}{{"head", m.Head}, {"tail", m.Tail}} {
		if what := c.cost.invalid(); what != "" {
			return bad(c.name, "%s", what)
		}
	}
	for _, c := range []struct {
		name string
		size Bytes
	}{{"vec", m.Vec}, {"input", m.Input}, {"output", m.Output}} {
		if c.size < 0 || c.size > maxBytes {
			return bad(c.name, "%d bytes is out of range", int64(c.size))
		}
	}
	return nil
}

func (c Cost) invalid() string {
	for _, b := range []struct {
		name string
		size Bytes
	}{
		{"weights", c.Weights}, {"staging", c.Staging}, {"expansion", c.DequantiseBytes},
		{"elementwise", c.Elementwise}, {"scratch", c.Scratch}, {"Q", c.Query}, {"K and V", c.KeyValue}, {"spare weights", c.MinorWeights}, {"repeated traffic", c.Repeated},
		{"cache", c.Cache}, {"codes", c.Coded.Codes}, {"exact state", c.Coded.State}, {"decoding traffic", c.Coded.Elementwise},
	} {
		if b.size < 0 || b.size > maxBytes {
			return fmt.Sprintf("%s of %d bytes is out of range", b.name, int64(b.size))
		}
	}
	if c.MinorWeights > c.Weights {
		return "spare weights are more than all weights"
	}
	if !(c.Issue >= 0 && c.Issue <= maxOverheadSeconds) {
		return fmt.Sprintf("%g s of issuing is out of range", c.Issue)
	}
	if !(c.Linear >= 0 && c.Linear <= maxFLOPs) {
		return fmt.Sprintf("%g linear FLOPs is out of range", c.Linear)
	}
	if !(c.Coded.Linear >= 0 && c.Coded.Linear <= maxFLOPs) {
		return fmt.Sprintf("%g repeated FLOPs is out of range", c.Coded.Linear)
	}
	if !(c.Attention >= 0 && c.Attention <= maxFLOPs) {
		return fmt.Sprintf("%g attention FLOPs is out of range", c.Attention)
	}
	return ""
}

// expands reports whether any part of the model is dequantised, and so needs Device.DequantiseRate.
func (m Model) expands() bool {
	if m.Head.DequantiseBytes > 0 || m.Tail.DequantiseBytes > 0 {
		return true
	}
	for _, r := range m.Runs {
		if r.Block.DequantiseBytes > 0 {
			return true
		}
	}
	return false
}

// boundary returns the bytes that cross a split point after a block of run r.
func (m Model) boundary(r int) Bytes { return m.Runs[r].Boundary + m.Vec }

func (m Model) boundaryRange() (low, high Bytes) {
	low, high = m.boundary(0), m.boundary(0)
	for r := range m.Runs {
		low, high = min(low, m.boundary(r)), max(high, m.boundary(r))
	}
	return low, high
}

// boundaryAfter returns the bytes that pass a split point after a global block index.
func (m Model) boundaryAfter(block int) Bytes {
	runs := m.Runs
	if m.fold != nil {
		runs = m.fold.runs
	}
	for _, r := range runs {
		if block < r.Count {
			return r.Boundary + m.Vec
		}
		block -= r.Count
	}
	return runs[len(runs)-1].Boundary + m.Vec
}
