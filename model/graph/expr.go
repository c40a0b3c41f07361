// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"
	"math"
	"math/bits"
	"slices"
	"strings"
)

// ExprKind is the form of an Expr.
type ExprKind uint8

// The forms of an Expr.
const (
	ExprInvalid   ExprKind = iota
	ExprInt                // Value
	ExprDim                // the dimension Name
	ExprSum                // the sum of Args
	ExprProduct            // the product of Args
	ExprCeilDiv            // Args[0] divided by Args[1], rounded up
	ExprIfGreater          // Args[2] if Args[0] > Args[1], else Args[3]
	ExprDiff               // Args[0] minus Args[1], which must not be negative
)

// Expr is an integer expression over named dimensions. The zero Expr is invalid.
type Expr struct {
	Kind  ExprKind
	Value int64
	Name  string
	Args  []Expr
}

// Int returns the constant n.
func Int(n int64) Expr { return Expr{Kind: ExprInt, Value: n} }

// D returns the dimension called name.
func D(name string) Expr { return Expr{Kind: ExprDim, Name: name} }

// Sum returns the sum of args.
func Sum(args ...Expr) Expr { return Expr{Kind: ExprSum, Args: args} }

// Product returns the product of args.
func Product(args ...Expr) Expr { return Expr{Kind: ExprProduct, Args: args} }

// CeilDiv returns a/b rounded up.
func CeilDiv(a, b Expr) Expr { return Expr{Kind: ExprCeilDiv, Args: []Expr{a, b}} }

// Diff returns a - b, which fails to evaluate if b exceeds a. A difference may grow when a dimension
// shrinks. Validate allows that only in the shapes of a split's outputs.
func Diff(a, b Expr) Expr { return Expr{Kind: ExprDiff, Args: []Expr{a, b}} }

// IfGreater returns an expression that equals then if a > b, and otherwise if not.
func IfGreater(a, b, then, otherwise Expr) Expr {
	return Expr{Kind: ExprIfGreater, Args: []Expr{a, b, then, otherwise}}
}

// Max returns the greater of a and b.
func Max(a, b Expr) Expr { return IfGreater(a, b, a, b) }

// Min returns the smaller of a and b.
func Min(a, b Expr) Expr { return IfGreater(a, b, b, a) }

// Dims maps the names of dimensions to their values.
type Dims map[string]int64

// MaxExtent bounds every dimension and expression.
const MaxExtent = 1 << 40

const maxExprDepth = 8

// Eval returns the value of e, between 0 and MaxExtent. An error names the unknown dimension or the
// sub-expression that overflows.
func (e Expr) Eval(dims Dims) (int64, error) { return e.eval(dims, 0) }

func (e Expr) eval(dims Dims, depth int) (int64, error) {
	if depth > maxExprDepth {
		return 0, fmt.Errorf("expression nested deeper than %d", maxExprDepth)
	}
	var n int64
	switch e.Kind {
	case ExprInt:
		n = e.Value
	case ExprDim:
		v, ok := dims[e.Name]
		if !ok {
			return 0, fmt.Errorf("unknown dimension %q", e.Name)
		}
		n = v
	case ExprSum, ExprProduct:
		v, err := e.fold(dims, depth)
		if err != nil {
			return 0, err
		}
		n = v
	case ExprCeilDiv, ExprDiff:
		v, err := e.evalBinary(dims, depth)
		if err != nil {
			return 0, err
		}
		n = v
	case ExprIfGreater:
		v, err := e.evalIfGreater(dims, depth)
		if err != nil {
			return 0, err
		}
		n = v
	default:
		return 0, fmt.Errorf("expression of unknown form %d", e.Kind)
	}
	if n < 0 || n > MaxExtent {
		return 0, fmt.Errorf("%v is out of range 0..%d", e, int64(MaxExtent))
	}
	return n, nil
}

// evalBinary evaluates a quotient or a difference.
func (e Expr) evalBinary(dims Dims, depth int) (int64, error) {
	if len(e.Args) != 2 {
		return 0, fmt.Errorf("ceildiv or diff of %d arguments, want 2", len(e.Args))
	}
	a, err := e.Args[0].eval(dims, depth+1)
	if err != nil {
		return 0, err
	}
	b, err := e.Args[1].eval(dims, depth+1)
	switch {
	case err != nil:
		return 0, err
	case e.Kind == ExprDiff:
		return a - b, nil // eval rejects a negative result
	case b == 0:
		return 0, fmt.Errorf("%v: division by zero", e)
	}
	return (a + b - 1) / b, nil
}

// mayShrink reports whether e contains a difference that may decrease when a dimension grows.
func (e Expr) mayShrink() bool {
	if e.Kind == ExprDiff && len(e.Args) == 2 {
		named := false
		e.Args[1].eachDim(func(string) { named = true })
		if named {
			return true
		}
	}
	return slices.ContainsFunc(e.Args, Expr.mayShrink)
}

// hasDiff reports whether e contains a difference.
func (e Expr) hasDiff() bool { return e.Kind == ExprDiff || slices.ContainsFunc(e.Args, Expr.hasDiff) }

// evalIfGreater evaluates all four arguments, so that an error in the unused branch is reported too.
func (e Expr) evalIfGreater(dims Dims, depth int) (int64, error) {
	if len(e.Args) != 4 {
		return 0, fmt.Errorf("ifgreater of %d arguments, want 4", len(e.Args))
	}
	var v [4]int64
	for i, a := range e.Args {
		n, err := a.eval(dims, depth+1)
		if err != nil {
			return 0, err
		}
		v[i] = n
	}
	if v[0] > v[1] {
		return v[2], nil
	}
	return v[3], nil
}

// splitFactor splits a product of a positive constant and an expression into the two. For any other e it
// returns 1 and e.
func (e Expr) splitFactor() (times int64, of Expr) {
	if e.Kind == ExprProduct && len(e.Args) == 2 && e.Args[0].Kind == ExprInt && e.Args[0].Value > 0 {
		return e.Args[0].Value, e.Args[1]
	}
	return 1, e
}

// eachDim calls f with the name of every dimension in e.
func (e Expr) eachDim(f func(string)) {
	if e.Kind == ExprDim {
		f(e.Name)
	}
	for _, a := range e.Args {
		a.eachDim(f)
	}
}

// fold adds or multiplies the arguments. Each argument and each partial result is at most 2^40, so a sum
// cannot overflow. A product is computed in 128 bits to detect overflow.
func (e Expr) fold(dims Dims, depth int) (int64, error) {
	if len(e.Args) == 0 {
		return 0, fmt.Errorf("sum or product without arguments")
	}
	acc := int64(0)
	if e.Kind == ExprProduct {
		acc = 1
	}
	for _, a := range e.Args {
		v, err := a.eval(dims, depth+1)
		if err != nil {
			return 0, err
		}
		if e.Kind == ExprSum {
			acc += v
		} else {
			hi, lo := bits.Mul64(uint64(acc), uint64(v))
			if hi != 0 || lo > math.MaxInt64 {
				return 0, fmt.Errorf("%v overflows", e)
			}
			acc = int64(lo)
		}
		if acc > MaxExtent {
			return 0, fmt.Errorf("%v is above %d", e, int64(MaxExtent))
		}
	}
	return acc, nil
}

// String formats e, for example as "S_txt+S_img", "H2*W2" or "ceildiv(h,2)".
func (e Expr) String() string {
	var b strings.Builder
	e.print(&b, 0)
	return b.String()
}

func (e Expr) print(b *strings.Builder, depth int) {
	if depth > maxExprDepth {
		b.WriteString("…")
		return
	}
	sep, open, shut := ",", "ceildiv(", ")"
	switch e.Kind {
	case ExprInt:
		fmt.Fprintf(b, "%d", e.Value)
		return
	case ExprDim:
		b.WriteString(e.Name)
		return
	case ExprSum:
		sep, open, shut = "+", "", ""
		if depth > 0 {
			open, shut = "(", ")"
		}
	case ExprProduct:
		sep, open, shut = "*", "", ""
	case ExprCeilDiv:
	case ExprDiff:
		open = "diff("
	case ExprIfGreater:
		open = "ifgreater("
	default:
		b.WriteString("?")
		return
	}
	b.WriteString(open)
	for i, a := range e.Args {
		if i > 0 {
			b.WriteString(sep)
		}
		a.print(b, depth+1)
	}
	b.WriteString(shut)
}
