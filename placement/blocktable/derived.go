// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktable

import (
	"fmt"
	"maps"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// takes reports whether a model has the named input.
func takes(p arch.Params, input string) bool {
	return slices.ContainsFunc(p.Build(arch.Options{}).Inputs, func(v graph.Value) bool { return v.Name == input })
}

// words returns the workload as request parameters, with a batch of one.
func (w Workload) words() map[string]int64 {
	words := map[string]int64{"width": int64(w.Width), "height": int64(w.Height), "text_tokens": int64(w.Text), "batch": 1}
	if w.Frames > 1 {
		words["frames"] = int64(w.Frames)
	}
	for i, r := range w.References {
		words[fmt.Sprintf("ref%d_width", i)], words[fmt.Sprintf("ref%d_height", i)] = int64(r.Width), int64(r.Height)
	}
	if w.Mask {
		words["attention_mask"] = 1
	}
	maps.Copy(words, w.Extra)
	return words
}

// derived builds the block table from a model's graph. It extrapolates linearly from batches of one and two, so
// the batch may be larger than the graph allows.
func (k Known) derived(g *graph.Model, w Workload, s shape) (placement.Model, *graph.Program, error) {
	compute := tensor.BF16 // F16 has the same sizes.
	if w.Compute == "f32" {
		compute = tensor.F32
	}
	at := func(batch int64) (*graph.Program, error) {
		words := w.words()
		words["batch"] = batch
		dims, err := g.Request(words)
		if err != nil {
			return nil, &WorkloadError{k.Name, "workload", err.Error()}
		}
		return graph.Specialise(g, dims, compute)
	}
	one, err := at(1)
	if err != nil {
		return placement.Model{}, nil, err
	}
	two := one
	if s.batch > 1 {
		if two, err = at(2); err != nil {
			return placement.Model{}, nil, err
		}
	}
	d := derivation{workload: w, batch: s.batch, element: s.element, one: one, two: two}
	step, _ := graph.StepLayout(one)
	m := placement.Model{
		Name: k.Name, ComputeDType: w.Compute, StoredDType: w.Stored, Heads: int(k.model.Traits().Heads), Tokens: tokens(one.Runs[0].State) * float64(s.batch),
		Head: d.cost(one.Head, two.Head, false), Tail: d.cost(one.Tail, two.Tail, false),
		Vec: d.times(bytesOf(one.Travel)), Input: d.times(step.Bytes), Output: d.times(graph.OutputLayout(one).Bytes),
	}
	var lean shares.MinorStreams
	if cut, err := shares.New(one, 1); err == nil {
		if lean, err = cut.MinorStreams(one); err != nil {
			return placement.Model{}, nil, err
		}
	}
	if m.MinorTokenFraction = lean.Part; s.batch == 1 {
		m.Shards = ShardCostOf(one)
	}
	for i, r := range one.Runs {
		run := placement.Run{Name: r.Name, Count: r.Count, Boundary: d.times(bytesOf(r.State)), Block: d.cost(r.Block, two.Runs[i].Block, true)}
		run.Block.Collective = placement.Bytes(AllReduceCount(r)) * run.Boundary
		query, keyValue := r.AttentionBytes()
		run.Block.Query, run.Block.KeyValue = d.times(query), d.times(keyValue)
		if lean.Needed != nil {
			less := *r.Block
			less.Weights = slices.Clone(less.Weights)
			for k := range less.Weights {
				if w := &less.Weights[k]; !lean.Needed[1+i][w.Name] {
					w.Shape = tensor.Shape{0}
				}
			}
			run.Block.MinorWeights = run.Block.Weights - d.cost(&less, &less, true).Weights
		}
		m.Runs = append(m.Runs, run)
	}
	err = ApplyCaches(&m, one)
	return m, one, err
}

// AllReduceCount returns the number of all-reduces over all tokens that a tensor-parallel group needs in a block. There
// is one for each matrix product that is added to a stream, whole or in parts. Parallel streams share an
// all-reduce.
func AllReduceCount(r graph.ProgramRun) int64 {
	products, sums := map[graph.ValueID]graph.ValueID{}, map[graph.ValueID]bool{}
	for _, st := range r.Block.Steps {
		switch added := st.In[len(st.In)-1]; st.Op {
		case graph.OpLinear:
			products[st.Out[0]] = st.Out[0]
		case graph.OpSplit, graph.OpReshape:
			if of, ok := products[added]; ok {
				for _, part := range st.Out {
					products[part] = of
				}
			}
		case graph.OpGatedAdd, graph.OpAdd:
			if of, ok := products[added]; ok {
				sums[of] = true
			}
		}
	}
	streams := 0
	for _, t := range r.State {
		if len(t.Shape) > 2 { // a stream of tokens, not a modulation
			streams++
		}
	}
	return int64(max(1, len(sums)/max(1, streams)))
}

// tokens returns the number of rows in a block's state.
func tokens(state []graph.Tensor) (n float64) {
	for _, t := range state {
		if graph.IsStateCopy(t.Name) {
			continue
		}
		rows := 1.0
		for _, d := range t.Shape[:len(t.Shape)-1] {
			rows *= float64(d)
		}
		n += rows
	}
	return n
}

func bytesOf(ts []graph.Tensor) (n tensor.Bytes) {
	for _, t := range ts {
		n += t.Bytes
	}
	return n
}

// derivation computes costs from the programs for batches of one and two.
type derivation struct {
	workload       Workload
	batch, element int64
	one, two       *graph.Program
}

func (d *derivation) times(b tensor.Bytes) placement.Bytes {
	return placement.Bytes(int64(b) * d.batch)
}

// along extrapolates a value from batches of one and two to the whole batch.
func (d *derivation) along(one, two int64) int64 { return one + (d.batch-1)*(two-one) }

// cost returns the cost of a segment. A block may stay in its stored format. The head and the tail are counted in
// the compute dtype, because files do not quantise them.
func (d *derivation) cost(one, two *graph.Segment, block bool) placement.Cost {
	params, small, modulation := parameters(one)
	packed := placement.Bytes(params * d.element)
	regions := d.times(regions * bytesOf(d.one.Runs[0].State))
	c := placement.Cost{
		Weights:     packed,
		Linear:      float64(d.along(one.Cost.LinearFLOPs, two.Cost.LinearFLOPs)),
		Attention:   float64(d.along(one.Cost.AttentionFLOPs, two.Cost.AttentionFLOPs)),
		Elementwise: placement.Bytes(d.along(one.Cost.MovedBytes, two.Cost.MovedBytes)),
		Scratch:     placement.Bytes(d.along(int64(one.Arena), int64(two.Arena))) + regions + placement.Bytes(bytesOf(d.one.Constants)),
	}
	if file, _ := stored(d.workload.Stored, params, small, modulation); block && file < packed {
		c.Weights, c.Staging, c.DequantiseBytes = file, packed, packed
	}
	return c
}

// parameters returns a segment's number of parameters. small counts those of biases, norms and tables. modulation
// counts those that multiply only one row per request.
func parameters(s *graph.Segment) (all, small, modulation int64) {
	counted := make([]bool, len(s.Weights)) // steps may share a weight
	for _, st := range s.Steps {
		for i, id := range st.Weights {
			if counted[id] {
				continue
			}
			counted[id] = true
			w := s.Weights[id]
			n, _ := w.Shape.Elements() // bounded when the graph was specialised
			all += n
			switch {
			case len(w.Shape) < 2 || st.Op == graph.OpTake:
				small += n
			case i == 0 && st.Op == graph.OpLinear && len(s.Values[st.In[0]].Shape) < 3:
				modulation += n
			}
		}
	}
	return all, small, modulation
}
