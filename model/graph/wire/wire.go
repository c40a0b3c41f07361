// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package wire converts graphs to and from their protobuf form.
//
// The coordinator, the agent and the commands import it to send or store models. It is the only package under
// model that imports proto. Received bytes are bounded and validated, so every *graph.Model that it returns is
// valid.
package wire

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"math"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// MaxBytes bounds the size of an encoded model. FLUX.1 takes 20 KB.
const MaxBytes = 4 << 20

const (
	maxItems = 1 << 12 // of any list
	maxDepth = 8       // of an expression
)

// Marshal returns the deterministic protobuf encoding: equal models give equal bytes.
func Marshal(m *graph.Model) ([]byte, error) {
	return proto.MarshalOptions{Deterministic: true}.Marshal(ToProto(m))
}

// Digest returns the SHA-256 of Marshal's result in hexadecimal. It identifies a model on every machine
// and in every build.
func Digest(m *graph.Model) (string, error) {
	b, err := Marshal(m)
	if err != nil {
		return "", fmt.Errorf("digest of a graph: %w", err)
	}
	sum := sha256.Sum256(b)
	return hex.EncodeToString(sum[:]), nil
}

// Unmarshal reads and validates a model.
func Unmarshal(b []byte) (*graph.Model, error) {
	if len(b) > MaxBytes {
		return nil, fmt.Errorf("model of %d bytes, at most %d", len(b), MaxBytes)
	}
	var p pb.Model
	if err := proto.Unmarshal(b, &p); err != nil {
		return nil, fmt.Errorf("read model: %w", err)
	}
	return FromProto(&p)
}

// mapSlice applies f to each element. It returns nil for an empty slice.
func mapSlice[A, B any](in []A, f func(A) B) []B {
	if len(in) == 0 {
		return nil
	}
	out := make([]B, len(in))
	for i, x := range in {
		out[i] = f(x)
	}
	return out
}

func convertInt[A, B ~int | ~int32 | ~int64](x A) B { return B(x) }

// ToProto returns the protobuf form of a model.
func ToProto(m *graph.Model) *pb.Model {
	return &pb.Model{
		Arch:      m.Arch,
		OpSet:     m.OpSet,
		Dims:      mapSlice(m.Dims, dimTo),
		Inputs:    mapSlice(m.Inputs, valueTo),
		Output:    valueTo(m.Output),
		Constants: mapSlice(m.Constants, constantTo),
		Travel:    mapSlice(m.Travel, valueTo),
		Head:      graphTo(&m.Head),
		Runs:      mapSlice(m.Runs, runTo),
		Tail:      graphTo(&m.Tail),
	}
}

func runTo(r graph.Run) *pb.BlockRun {
	out := &pb.BlockRun{Name: r.Name, Count: r.Count, Block: graphTo(&r.Block), State: mapSlice(r.State, valueTo), Caches: mapSlice(r.Caches, cacheTo)}
	if r.Entry != nil {
		out.Entry = graphTo(r.Entry)
	}
	return out
}

func cacheTo(c graph.Cache) *pb.BlockCache {
	return &pb.BlockCache{Name: c.Name, First: exprTo(c.First), Last: exprTo(c.Last), Chunk: exprTo(c.Chunk), Zeroed: c.Zeroed}
}

func dimTo(d graph.Dim) *pb.ModelDim {
	out := &pb.ModelDim{Name: d.Name, Min: d.Min, Max: d.Max, Request: d.Request, Unit: d.Unit, Choice: d.Choice}
	if d.Derived != nil {
		out.Derived = exprTo(*d.Derived)
	}
	if d.Default != nil {
		out.Usual = exprTo(*d.Default)
	}
	return out
}

func exprTo(e graph.Expr) *pb.Expr {
	switch e.Kind {
	case graph.ExprInt:
		return &pb.Expr{Form: &pb.Expr_Value{Value: e.Value}}
	case graph.ExprDim:
		return &pb.Expr{Form: &pb.Expr_Dim{Dim: e.Name}}
	case graph.ExprSum:
		return &pb.Expr{Form: &pb.Expr_Sum{Sum: &pb.Expr_List{Args: mapSlice(e.Args, exprTo)}}}
	case graph.ExprProduct:
		return &pb.Expr{Form: &pb.Expr_Product{Product: &pb.Expr_List{Args: mapSlice(e.Args, exprTo)}}}
	case graph.ExprCeilDiv:
		if len(e.Args) == 2 {
			return &pb.Expr{Form: &pb.Expr_Ceildiv{Ceildiv: &pb.Expr_CeilDiv{Dividend: exprTo(e.Args[0]), Divisor: exprTo(e.Args[1])}}}
		}
	case graph.ExprDiff:
		if len(e.Args) == 2 {
			return &pb.Expr{Form: &pb.Expr_Diff_{Diff: &pb.Expr_Diff{Whole: exprTo(e.Args[0]), Part: exprTo(e.Args[1])}}}
		}
	case graph.ExprIfGreater:
		if len(e.Args) == 4 {
			return &pb.Expr{Form: &pb.Expr_Ifgreater{Ifgreater: &pb.Expr_IfGreater{
				Left: exprTo(e.Args[0]), Right: exprTo(e.Args[1]), Then: exprTo(e.Args[2]), Otherwise: exprTo(e.Args[3]),
			}}}
		}
	}
	return &pb.Expr{}
}

func valueTo(v graph.Value) *pb.GraphValue {
	return &pb.GraphValue{Name: v.Name, Shape: mapSlice(v.Shape, exprTo), Kind: pb.ValueKind(v.Kind), PerStep: v.PerStep}
}

func constantTo(c graph.Constant) *pb.ModelConstant {
	return &pb.ModelConstant{
		Name: c.Name, Shape: mapSlice(c.Shape, exprTo), Recipe: string(c.Recipe),
		Theta: c.Theta, Axes: c.Axes, RoundPositions: c.RoundPositions, Period: c.Period, Half: c.Half, Values: c.Values,
		Positions: mapSlice(c.Positions, func(p graph.Positions) *pb.TokenPositions {
			return &pb.TokenPositions{Grid: mapSlice(p.Grid, exprTo), Axes: mapSlice(p.Axes, convertInt[int, int32]), Start: mapSlice(p.Start, exprTo),
				Minus: mapSlice(p.Minus, exprTo), Step: p.Step, Per: p.Per}
		}),
	}
}

func graphTo(g *graph.Graph) *pb.Graph {
	return &pb.Graph{
		Values:    mapSlice(g.Values, valueTo),
		Inputs:    mapSlice(g.Inputs, convertInt[graph.ValueID, int32]),
		Constants: mapSlice(g.Constants, convertInt[graph.ValueID, int32]),
		Outputs:   mapSlice(g.Outputs, convertInt[graph.ValueID, int32]),
		Weights: mapSlice(g.Weights, func(w graph.Weight) *pb.GraphWeight {
			return &pb.GraphWeight{Name: w.Name, Shape: w.Shape}
		}),
		Nodes: mapSlice(g.Nodes, nodeTo),
		Taps: mapSlice(g.Taps, func(t graph.Tap) *pb.GraphTap {
			return &pb.GraphTap{Name: t.Name, Values: mapSlice(t.Values, convertInt[graph.ValueID, int32]), Layout: pb.TapLayout(t.Layout)}
		}),
	}
}

func nodeTo(n graph.Node) *pb.GraphNode {
	a := n.Attrs
	attrs := &pb.GraphAttrs{Eps: a.Eps, Factor: a.Factor, Scale: a.Scale, Axis: int32(a.Axis), Fused: a.Fused, Perm: mapSlice(a.Perm, convertInt[int, int32]),
		Ranks: mapSlice(a.Ranks, convertInt[int, int32]), First: a.First, Plus1: a.Plus1, Halves: a.Halves, Bits: int32(a.Bits)}
	if a.Patch != [2]int64{} {
		attrs.Patch = a.Patch[:]
	}
	out := &pb.GraphNode{
		Op:      string(n.Op),
		Inputs:  mapSlice(n.In, convertInt[graph.ValueID, int32]),
		Outputs: mapSlice(n.Out, convertInt[graph.ValueID, int32]),
		Weights: mapSlice(n.Weights, convertInt[graph.WeightID, int32]),
	}
	if proto.Size(attrs) > 0 {
		out.Attrs = attrs
	}
	return out
}

// reader converts from protobuf and records the first error, so that the conversions need no error checks.
type reader struct{ err error }

func (r *reader) fail(format string, args ...any) {
	if r.err == nil {
		r.err = fmt.Errorf(format, args...)
	}
}

// readList is mapSlice for a received list. It fails if the list has more than maxItems elements.
func readList[A, B any](r *reader, in []A, f func(A) B) []B {
	if len(in) > maxItems {
		r.fail("a list of %d items, at most %d", len(in), maxItems)
	}
	if r.err != nil {
		return nil
	}
	return mapSlice(in, f)
}

// FromProto converts and validates a model. The result shares nothing with p.
func FromProto(p *pb.Model) (*graph.Model, error) {
	if p == nil {
		return nil, fmt.Errorf("no model")
	}
	r := &reader{}
	m := &graph.Model{
		Arch:      p.GetArch(),
		OpSet:     p.GetOpSet(),
		Dims:      readList(r, p.GetDims(), r.dim),
		Inputs:    r.values(p.GetInputs()),
		Output:    r.value(p.GetOutput()),
		Constants: readList(r, p.GetConstants(), r.constant),
		Travel:    r.values(p.GetTravel()),
		Head:      r.graph(p.GetHead()),
		Runs:      readList(r, p.GetRuns(), r.run),
		Tail:      r.graph(p.GetTail()),
	}
	if r.err != nil {
		return nil, fmt.Errorf("read model: %w", r.err)
	}
	if err := graph.Validate(m); err != nil {
		return nil, fmt.Errorf("read model: %w", err)
	}
	return m, nil
}

func (r *reader) dim(p *pb.ModelDim) graph.Dim {
	d := graph.Dim{Name: p.GetName(), Min: p.GetMin(), Max: p.GetMax(), Request: p.GetRequest(), Unit: p.GetUnit(), Choice: p.GetChoice()}
	if p.GetDerived() != nil {
		e := r.expr(p.GetDerived(), 0)
		d.Derived = &e
	}
	if p.GetUsual() != nil {
		e := r.expr(p.GetUsual(), 0)
		d.Default = &e
	}
	return d
}

func (r *reader) exprs(ps []*pb.Expr, depth int) []graph.Expr {
	return readList(r, ps, func(p *pb.Expr) graph.Expr { return r.expr(p, depth) })
}

func (r *reader) expr(p *pb.Expr, depth int) graph.Expr {
	if depth > maxDepth {
		r.fail("expression nested deeper than %d", maxDepth)
		return graph.Expr{}
	}
	switch f := p.GetForm().(type) {
	case *pb.Expr_Value:
		return graph.Int(f.Value)
	case *pb.Expr_Dim:
		return graph.D(f.Dim)
	case *pb.Expr_Sum:
		return graph.Sum(r.exprs(f.Sum.GetArgs(), depth+1)...)
	case *pb.Expr_Product:
		return graph.Product(r.exprs(f.Product.GetArgs(), depth+1)...)
	case *pb.Expr_Ceildiv:
		return graph.CeilDiv(r.expr(f.Ceildiv.GetDividend(), depth+1), r.expr(f.Ceildiv.GetDivisor(), depth+1))
	case *pb.Expr_Diff_:
		return graph.Diff(r.expr(f.Diff.GetWhole(), depth+1), r.expr(f.Diff.GetPart(), depth+1))
	case *pb.Expr_Ifgreater:
		arg := func(e *pb.Expr) graph.Expr { return r.expr(e, depth+1) }
		g := f.Ifgreater
		return graph.IfGreater(arg(g.GetLeft()), arg(g.GetRight()), arg(g.GetThen()), arg(g.GetOtherwise()))
	}
	r.fail("expression is empty or of an unknown form")
	return graph.Expr{}
}

func (r *reader) values(ps []*pb.GraphValue) []graph.Value { return readList(r, ps, r.value) }

func (r *reader) value(p *pb.GraphValue) graph.Value {
	if k := p.GetKind(); k < 0 || k > math.MaxUint8 {
		r.fail("value kind %d is unknown", k)
	}
	return graph.Value{Name: p.GetName(), Shape: r.exprs(p.GetShape(), 0), Kind: graph.Kind(p.GetKind()), PerStep: p.GetPerStep()}
}

func (r *reader) constant(p *pb.ModelConstant) graph.Constant {
	return graph.Constant{
		Name: p.GetName(), Shape: r.exprs(p.GetShape(), 0), Recipe: graph.Recipe(p.GetRecipe()),
		Theta: p.GetTheta(), Axes: readList(r, p.GetAxes(), convertInt[int64, int64]), RoundPositions: p.GetRoundPositions(),
		Period: p.GetPeriod(), Half: p.GetHalf(), Values: readList(r, p.GetValues(), func(v float32) float32 { return v }),
		Positions: readList(r, p.GetPositions(), func(t *pb.TokenPositions) graph.Positions {
			return graph.Positions{Grid: r.exprs(t.GetGrid(), 0), Axes: readList(r, t.GetAxes(), convertInt[int32, int]), Start: r.exprs(t.GetStart(), 0),
				Minus: r.exprs(t.GetMinus(), 0), Step: t.GetStep(), Per: t.GetPer()}
		}),
	}
}

func (r *reader) run(p *pb.BlockRun) graph.Run {
	out := graph.Run{Name: p.GetName(), Count: p.GetCount(), Block: r.graph(p.GetBlock()), State: r.values(p.GetState()), Caches: readList(r, p.GetCaches(), r.cache)}
	if p.GetEntry() != nil {
		e := r.graph(p.GetEntry())
		out.Entry = &e
	}
	return out
}

func (r *reader) cache(p *pb.BlockCache) graph.Cache {
	return graph.Cache{Name: p.GetName(), First: r.expr(p.GetFirst(), 0), Last: r.expr(p.GetLast(), 0), Chunk: r.expr(p.GetChunk(), 0), Zeroed: p.GetZeroed()}
}

func (r *reader) graph(p *pb.Graph) graph.Graph {
	ids := func(in []int32) []graph.ValueID { return readList(r, in, convertInt[int32, graph.ValueID]) }
	return graph.Graph{
		Values:    r.values(p.GetValues()),
		Inputs:    ids(p.GetInputs()),
		Constants: ids(p.GetConstants()),
		Outputs:   ids(p.GetOutputs()),
		Weights: readList(r, p.GetWeights(), func(w *pb.GraphWeight) graph.Weight {
			return graph.Weight{Name: w.GetName(), Shape: tensor.Shape(readList(r, w.GetShape(), convertInt[int64, int64]))}
		}),
		Nodes: readList(r, p.GetNodes(), r.node),
		Taps: readList(r, p.GetTaps(), func(t *pb.GraphTap) graph.Tap {
			if l := t.GetLayout(); l < 0 || l > math.MaxUint8 {
				r.fail("tap layout %d is unknown", l)
			}
			return graph.Tap{Name: t.GetName(), Values: ids(t.GetValues()), Layout: graph.TapLayout(t.GetLayout())}
		}),
	}
}

func (r *reader) node(p *pb.GraphNode) graph.Node {
	a := p.GetAttrs()
	n := graph.Node{
		Op:      graph.Op(p.GetOp()),
		In:      readList(r, p.GetInputs(), convertInt[int32, graph.ValueID]),
		Out:     readList(r, p.GetOutputs(), convertInt[int32, graph.ValueID]),
		Weights: readList(r, p.GetWeights(), convertInt[int32, graph.WeightID]),
		Attrs: graph.Attrs{
			Eps: a.GetEps(), Factor: a.GetFactor(), Scale: a.GetScale(), Axis: int(a.GetAxis()),
			Fused: a.GetFused(), Perm: readList(r, a.GetPerm(), convertInt[int32, int]),
			Ranks: readList(r, a.GetRanks(), convertInt[int32, int]), First: a.GetFirst(), Plus1: a.GetPlus1(), Halves: a.GetHalves(),
			Bits: int(a.GetBits()),
		},
	}
	switch patch := a.GetPatch(); len(patch) {
	case 0:
	case 2:
		n.Attrs.Patch = [2]int64(patch)
	default:
		r.fail("a patch of %d numbers, must be two", len(patch))
	}
	return n
}
