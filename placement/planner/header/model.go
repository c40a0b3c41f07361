// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package header makes a [planner.Model] from a checkpoint's header, without its weights.
//
// The command line, the coordinator and package advisor import it. It opens no files.
package header

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/codedstate"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/whatif"
)

// Tables returns a program's block tables, with its weights packed for the engine and as they are in the file.
// Callers pass reconcile.Tables, so that forecasts count memory exactly as deployments do.
type Tables func(name string, p *graph.Program, stored map[string]tensor.DType, inFlight int) (packed, file placement.Model, err error)

// Weights are a graph and the dtypes of its weights, by name.
type Weights struct {
	Graph  *graph.Model
	Stored map[string]tensor.DType
}

// Model is a [planner.Model] made from a checkpoint's header.
type Model struct {
	Path string
	Weights
	Params   arch.Params // nil if another build recognised the model
	Products map[string]quantised.Product
	Compute  tensor.DType
	Tables   Tables
	// GPUTables replaces Tables if only discrete GPUs compute. It may be nil.
	GPUTables Tables

	PrefersInt8Attention bool

	Published *planner.Published // set if the header is made up for a published model
	LoRANames []string
	// ApplyLoRAs returns the weights with the LoRAs applied. It is nil if there are none.
	ApplyLoRAs func(w Weights, compute placement.DType) (Weights, error)
}

// FromFile recognises the model in an open checkpoint. For a valid file of an unsupported model, the error wraps
// [arch.ErrNotSupported].
func FromFile(f checkpoint.File, tables Tables) (*Model, error) {
	tensors := map[string]arch.Tensor{}
	for _, t := range f.Tensors() {
		tensors[t.Name] = arch.Tensor{Shape: t.Shape, DType: t.DType, Form: t.Form}
	}
	r, err := families.Recognise(tensors, f.Metadata())
	if err != nil {
		return nil, fmt.Errorf("%s: %w", f.Path(), err)
	}
	m := &Model{Path: f.Path(), Weights: Weights{r.Params.Build(arch.Options{}), r.Stored}, Params: r.Params, Products: r.Products, Compute: r.ComputeDType(), Tables: tables}
	if m.PrefersInt8Attention, err = checkpoint.PrefersInt8Attention(f, r.Prefix, m.Graph.Blocks()); err != nil {
		return nil, fmt.Errorf("%s: %w", f.Path(), err)
	}
	return m, nil
}

// FromPublished returns the header that the bf16 file of a published model would have.
func FromPublished(p *planner.Published, tables Tables) *Model {
	m := FromParams(p.Spelling, p.Params(), tables)
	m.Published = p
	return m
}

// FromParams returns the header that a bf16 file with these hyper-parameters would have.
func FromParams(name string, params arch.Params, tables Tables) *Model {
	m := &Model{Path: name, Weights: Weights{params.Build(arch.Options{}), map[string]tensor.DType{}}, Params: params, Compute: tensor.BF16, Tables: tables}
	for name := range m.Graph.Weights() {
		m.Stored[name] = tensor.BF16
	}
	return m
}

// OnDiscreteGPUs implements [planner.Model].
func (m *Model) OnDiscreteGPUs() planner.Model {
	if m.GPUTables == nil {
		return m
	}
	out := *m
	out.Tables, out.GPUTables = m.GPUTables, nil
	return &out
}

// Usual implements [planner.Model].
func (m *Model) Usual() planner.Usual {
	return planner.UsualRequest(m.Params, ShortName(m.Path), m.LoRANames...)
}

// Defaults implements [planner.Model].
func (m *Model) Defaults(t whatif.Tables) whatif.Tables {
	if m.Params != nil && m.Params.Traits().Workload[graph.CachesDim] > 0 {
		t.Workload = planner.WithDefaults(cmp.Or(t.Workload, fmt.Sprintf("%dx%d", CausalWidth, CausalHeight)), m.Params.Traits().Workload)
	}
	if m.Published != nil {
		t = m.Published.Defaults(t)
		t.Workload = planner.WithDefaults(t.Workload, map[string]int64{"text_tokens": int64(m.Published.Known.Default.Text)})
		return t
	}
	t.Workload = cmp.Or(t.Workload, "1024x1024")
	if m.Params != nil {
		t.Workload = planner.WithDefaults(t.Workload, m.Params.Traits().Workload)
	}
	t.DType = cmp.Or(t.DType, placement.DType(strings.ToLower(m.Compute.String())))
	return t
}

// MayDequantise implements [planner.Model]. A quantised format that is asked for, and is not the file's, stays as it is.
func (m *Model) MayDequantise(t whatif.Tables) bool {
	_, converted, _ := arithmetic.ConvertStored(m.Graph, m.Stored, t.Stored) // Table reports the error
	return m.Published == nil && (!converted || strings.HasPrefix(string(t.Stored), "f8"))
}

// program specialises the model, with its LoRAs, for size requests in one forward. It also returns the dtypes of the
// weights, and the forwards in flight that the workload names, or 0.
func (m *Model) program(t whatif.Tables, size int) (*graph.Program, map[string]tensor.DType, int, error) {
	words, inFlight, err := planner.ParseWorkload(t.Workload)
	if err != nil {
		return nil, nil, 0, err
	}
	if m.Params != nil {
		words = families.Workload(m.Params, words)
	}
	words["batch"] = max(1, words["batch"]) * int64(size)
	compute, err := tensor.ParseDType(strings.ToUpper(string(t.DType)))
	if err != nil || compute != tensor.F32 && compute != tensor.BF16 && compute != tensor.F16 {
		return nil, nil, 0, fmt.Errorf("dtype %.40q: want f32, bf16 or f16; this build supports no other", t.DType)
	}
	w := m.Weights
	if w.Stored, _, err = arithmetic.ConvertStored(m.Graph, m.Stored, t.Stored); err == nil && m.ApplyLoRAs != nil {
		w, err = m.ApplyLoRAs(w, t.DType)
	}
	if err == nil {
		w.Graph, err = codedstate.Rewrite(w.Graph, t.StateBits)
	}
	if err != nil {
		return nil, nil, 0, fmt.Errorf("%s: %w", m.Path, err)
	}
	var p *graph.Program
	dims, err := w.Graph.Request(words)
	if err == nil {
		p, err = graph.Specialise(w.Graph, dims, compute)
	}
	if err != nil {
		return nil, nil, 0, fmt.Errorf("%s: workload: %w", m.Path, err)
	}
	return p, w.Stored, int(inFlight), nil
}

// Work implements [planner.Model].
func (m *Model) Work(t whatif.Tables) (arithmetic.Work, error) {
	p, stored, _, err := m.program(t, 1)
	if err != nil {
		return arithmetic.Work{}, err
	}
	products := arithmetic.ConvertProducts(m.Products, m.Stored, stored)
	return arithmetic.WorkOf(p, linear.File{Stored: stored, Products: products, PrefersInt8Attention: m.PrefersInt8Attention}), nil
}

// Table implements [planner.Model].
func (m *Model) Table(t whatif.Tables, size int) (placement.Model, int, error) {
	p, stored, inFlight, err := m.program(t, size)
	if err != nil {
		return placement.Model{}, 0, err
	}
	const both = 2 // cond and uncond, as a deployment counts them
	table, file, err := m.Tables(m.Path, p, stored, cmp.Or(inFlight, both))
	if err != nil {
		return placement.Model{}, 0, fmt.Errorf("%s: %w", m.Path, err)
	}
	if file.Weights() < table.Weights() {
		table = file
	}
	table.Name = ShortName(m.Path)
	if !p.Model.HasCaches() {
		m.addParallelism(&table, p)
	}
	table.Tokens = countTokens(p)
	return table, 1, nil // the table's scratch counts the forwards in flight already
}

// addParallelism adds the figures that tensor parallelism needs: the heads, and the
// partial sums of a block (Megatron-LM's partition).
func (m *Model) addParallelism(table *placement.Model, p *graph.Program) {
	if len(p.Runs) == 0 {
		return
	}
	table.Heads = 0
	if m.Params != nil {
		table.Heads = int(m.Params.Traits().Heads)
	}
	for i := range table.Runs {
		r := &table.Runs[i]
		r.Block.Collective = placement.Bytes(blocktable.AllReduceCount(p.Runs[i])) * r.Boundary
		query, keyValue := p.Runs[i].AttentionBytes()
		r.Block.Query, r.Block.KeyValue = placement.Bytes(query), placement.Bytes(keyValue)
	}
}

// countTokens returns the tokens of a forward, by which rates are looked up.
func countTokens(p *graph.Program) (tokens float64) {
	if len(p.Runs) == 0 {
		return 0
	}
	for _, s := range p.Runs[0].State {
		if graph.IsStateCopy(s.Name) {
			continue
		}
		n := 1.0
		for _, d := range s.Shape[:max(0, len(s.Shape)-1)] {
			n *= float64(d)
		}
		tokens += n
	}
	return tokens
}

// ShortName returns the name of a checkpoint without its folder and extension.
func ShortName(path string) string {
	if i := strings.LastIndexAny(path, `/\`); i >= 0 {
		path = path[i+1:]
	}
	return checkpoint.Stem(path)
}
