// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/tensor"
)

// Version is the newest version of block tables. A device reports the newest one that it runs, and a
// table has the lowest one that it needs.
const Version = 2

// graphVersion numbers the format of graphs and the list of operations that they may use.
const graphVersion = 1

// Limits of a graph.
const (
	// MaxBytes is the size of the largest JSON that Parse accepts.
	MaxBytes = 8 << 20

	maxOperations = 1 << 16
	maxValues     = 1 << 18
	maxOperands   = 1 << 12 // tensor arguments or results of one operation
	maxInputs     = 1 << 12 // and as many outputs
	maxWeights    = 1 << 14
	maxFiles      = 512
	maxNameBytes  = 512
	maxRank       = 16
	maxElements   = 1 << 36 // of one tensor
	maxFLOPs      = 1e17
	maxMemory     = 1 << 50 // bytes of all values together, so that no sum of a plan overflows
)

// BlobPrefix marks a file that the client brings. Its SHA-256 follows.
const BlobPrefix = "blob:"

// Graph is a recorded graph whose structure has been checked. It is immutable.
type Graph struct {
	files   []string
	calls   []call
	weights []weight
	inputs  int     // values after the weights
	values  []value // weights, inputs, then the results of the operations
	ops     []op
	outputs []int
	flow
}

// call is an operation with all its arguments, but with layouts in place of tensors.
type call struct {
	Op      string            `json:"op"`
	Args    []json.RawMessage `json:"args"`
	Results []result          `json:"results"`
	Writes  []int             `json:"writes"` // indices of tensor arguments
	raw     json.RawMessage   // as json.Marshal writes it
}

type result struct {
	layout layout
	viewOf *int // index of a tensor argument; nil if the result has new memory
}

// UnmarshalJSON decodes [layout, viewOf].
func (r *result) UnmarshalJSON(data []byte) error { return decodeTuple(data, &r.layout, &r.viewOf) }

// isView reports whether the call only makes views. It is repeated by every piece that needs them.
func (c *call) isView() bool {
	return len(c.Writes) == 0 && len(c.Results) > 0 && c.Results[0].viewOf != nil
}

// weight is a tensor of a file as a graph reads it.
type weight struct {
	file   int
	tensor string
	dtype  string
	shape  []int64
	name   string // as WeightName returns it
}

// UnmarshalJSON decodes [file, tensor, dtype, shape].
func (w *weight) UnmarshalJSON(data []byte) error {
	return decodeTuple(data, &w.file, &w.tensor, &w.dtype, &w.shape)
}

type value struct {
	layout *layout
	root   int // the value that owns its memory
	maker  int // index of an operation; -1 for weights and inputs
}

type op struct {
	call    int
	in, out []int // values
}

type graphJSON struct {
	Version int               `json:"version"`
	Files   []string          `json:"files"`
	Calls   []json.RawMessage `json:"calls"`
	Weights []weight          `json:"weights"`
	Inputs  []layout          `json:"inputs"`
	Ops     [][]int           `json:"ops"`
	Outputs []int             `json:"outputs"`
}

// Parse decodes a graph and checks its structure and its size. Errors are ErrInvalid.
func Parse(data []byte) (*Graph, error) {
	j, err := decodeGraph(data)
	if err != nil {
		return nil, err
	}
	g := &Graph{files: j.Files, weights: j.Weights, inputs: len(j.Inputs), outputs: j.Outputs}
	for _, add := range []func(*graphJSON) error{g.addCalls, g.addWeights, g.addInputs, g.addOperations} {
		if err := add(j); err != nil {
			return nil, err
		}
	}
	for i, v := range g.outputs {
		if v < 0 || v >= len(g.values) || g.values[v].root != v {
			return nil, invalidf("output %d is value %d, which does not exist or is a view", i, v)
		}
	}
	if err := g.analyse(); err != nil {
		return nil, err
	}
	return g, nil
}

func decodeGraph(data []byte) (*graphJSON, error) {
	if len(data) > MaxBytes {
		return nil, invalidf("it has %d bytes, and the limit is %d", len(data), MaxBytes)
	}
	var j graphJSON
	d := json.NewDecoder(bytes.NewReader(data))
	d.DisallowUnknownFields()
	err := d.Decode(&j)
	switch {
	case j.Version > graphVersion:
		return nil, invalidf("it has version %d, and this cluster reads version %d; update distorch on all machines", j.Version, graphVersion)
	case err != nil:
		return nil, invalidf("%.300s", err.Error())
	case d.More():
		return nil, invalidf("text follows its JSON object")
	case j.Version != graphVersion:
		return nil, invalidf("it has version %d instead of %d", j.Version, graphVersion)
	case len(j.Weights) == 0 || len(j.Outputs) == 0:
		return nil, invalidf("it needs at least one weight and one output")
	}
	for _, list := range []struct {
		name     string
		n, limit int
	}{
		{"files", len(j.Files), maxFiles},
		{"calls", len(j.Calls), maxOperations},
		{"weights", len(j.Weights), maxWeights},
		{"inputs", len(j.Inputs), maxInputs},
		{"operations", len(j.Ops), maxOperations},
		{"outputs", len(j.Outputs), maxInputs},
	} {
		if list.n > list.limit {
			return nil, invalidf("it has %d %s, and the limit is %d", list.n, list.name, list.limit)
		}
	}
	return &j, nil
}

func (g *Graph) addCalls(j *graphJSON) error {
	g.calls = make([]call, len(j.Calls))
	for i, raw := range j.Calls {
		c := &g.calls[i]
		err := json.Unmarshal(raw, c)
		if err == nil {
			c.raw, err = json.Marshal(raw)
		}
		if err != nil {
			return invalidf("call %d: %.300s", i, err.Error())
		}
		if len(c.Op) > maxNameBytes {
			return invalidf("call %d (%.60q) has a name of more than %d bytes", i, c.Op, maxNameBytes)
		}
		if len(c.Results) > maxOperands || len(c.Writes) > maxOperands {
			return invalidf("call %d (%.60q) has more than %d results", i, c.Op, maxOperands)
		}
		for k := range c.Results {
			r := &c.Results[k]
			if len(c.Writes) == 0 && ((r.viewOf != nil) != c.isView() || r.viewOf == nil && r.layout.offset != 0) {
				return invalidf("call %d (%.60q): its results must all be views, or all begin new memory", i, c.Op)
			}
		}
	}
	return nil
}

// isFileID reports whether id has the form of a model's id or of a blob's name.
func isFileID(id string) bool {
	digits := strings.TrimPrefix(id, BlobPrefix)
	return len(digits) >= fileTagBytes && len(digits) <= 64 && strings.Trim(digits, "0123456789abcdef") == ""
}

func (g *Graph) addWeights(*graphJSON) error {
	for _, id := range g.files {
		if !isFileID(id) {
			return invalidf("file %.80q is neither a model's id nor %sSHA256", id, BlobPrefix)
		}
	}
	for i := range g.weights {
		w := &g.weights[i]
		if w.file < 0 || w.file >= len(g.files) {
			return invalidf("weight %.200q is in file %d, but the graph lists %d files", w.tensor, w.file, len(g.files))
		}
		if w.tensor == "" || len(w.tensor) > maxNameBytes || strings.ContainsAny(w.tensor, "{\x00\r\n") {
			return invalidf("%.200q cannot be the name of a weight", w.tensor)
		}
		l, err := contiguousLayout(w.dtype, w.shape)
		if err != nil || l.elements == 0 || weightDTypes[w.dtype] == tensor.Invalid {
			return invalidf("weight %.200q must have 1 to %d elements, and one of the dtypes %s", w.tensor, int64(maxElements), strings.Join(sortedKeys(weightDTypes), ", "))
		}
		w.name = WeightName(g.files[w.file], w.tensor)
		g.values = append(g.values, value{l, i, -1})
	}
	return nil
}

func (g *Graph) addInputs(j *graphJSON) error {
	for i := range j.Inputs {
		if j.Inputs[i].offset != 0 {
			return invalidf("input %d does not begin at offset 0", i)
		}
		g.values = append(g.values, value{&j.Inputs[i], len(g.values), -1})
	}
	return nil
}

func (g *Graph) addOperations(j *graphJSON) error {
	for n, fields := range j.Ops {
		if len(fields) == 0 || fields[0] < 0 || fields[0] >= len(g.calls) {
			return invalidf("operation %d names no call of the graph", n)
		}
		if err := g.addOperation(op{call: fields[0], in: fields[1:]}); err != nil {
			return invalidf("operation %d (%.60q) %v", n, g.calls[fields[0]].Op, err)
		}
	}
	return nil
}

func (g *Graph) addOperation(o op) error {
	c := &g.calls[o.call]
	if len(o.in) > maxOperands || len(g.values)+len(c.Results) > maxValues {
		return fmt.Errorf("exceeds the limit of %d arguments, or of %d values in a graph", maxOperands, maxValues)
	}
	if i := slices.IndexFunc(o.in, func(v int) bool { return v < 0 || v >= len(g.values) }); i >= 0 {
		return fmt.Errorf("reads value %d, which no earlier operation made", o.in[i])
	}
	if written := max(len(c.Writes), len(c.Results)); len(c.Writes) > 0 && written > len(o.in) {
		return fmt.Errorf("writes into %d of its %d tensor arguments", written, len(o.in))
	}
	for _, i := range c.Writes {
		if i < 0 || i >= len(o.in) {
			return fmt.Errorf("writes into argument %d of %d", i, len(o.in))
		}
		if root := g.values[o.in[i]].root; g.isWeight(root) {
			return fmt.Errorf("writes into the weight %.200q", g.weights[root].tensor)
		}
	}
	for k := 0; k < len(c.Results) && len(c.Writes) == 0; k++ {
		r := &c.Results[k]
		v := value{&r.layout, len(g.values), len(g.ops)}
		if r.viewOf != nil {
			if len(o.in) != 1 || *r.viewOf != 0 {
				return fmt.Errorf("makes a view, but has %d tensor arguments instead of one", len(o.in))
			}
			if v.root = g.values[o.in[0]].root; r.layout.end > g.memory(v.root) {
				return fmt.Errorf("makes a view that ends at byte %d, outside its memory of %d bytes", int64(r.layout.end), int64(g.memory(v.root)))
			}
		}
		o.out, g.values = append(o.out, len(g.values)), append(g.values, v)
	}
	g.ops = append(g.ops, o)
	return nil
}

// Files returns the ids of the files that the graph names.
func (g *Graph) Files() []string { return slices.Clone(g.files) }

func (g *Graph) isWeight(v int) bool { return v < len(g.weights) }

// memory returns the size of the memory that a root value owns.
func (g *Graph) memory(root int) tensor.Bytes { return g.values[root].layout.end }

// targets returns the memories that an operation creates or writes into.
func (g *Graph) targets(n int) []int {
	o := &g.ops[n]
	c := &g.calls[o.call]
	if c.isView() {
		return nil
	}
	roots := slices.Clip(o.out)
	for _, i := range c.Writes {
		roots = append(roots, g.values[o.in[i]].root)
	}
	return roots
}

// reads returns the memories of an operation's arguments, each once.
func (g *Graph) reads(n int) []int {
	roots := make([]int, len(g.ops[n].in))
	for i, v := range g.ops[n].in {
		roots[i] = g.values[v].root
	}
	slices.Sort(roots)
	return slices.Compact(roots)
}
