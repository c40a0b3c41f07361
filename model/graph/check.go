// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

// typedValue is a value's name, kind and shape at concrete dimensions.
type typedValue struct {
	name  string
	shape tensor.Shape
	kind  Kind
}

// inRange reports whether low ≤ n ≤ high. A negative high means no upper bound.
func inRange(n, low, high int) bool { return n >= low && (high < 0 || n <= high) }

func mismatch(a, b typedValue) error {
	return fmt.Errorf("%s %v %v does not match %s %v %v", a.name, a.kind, a.shape, b.name, b.kind, b.shape)
}

func checkSameShape(a, b typedValue) error {
	if !a.shape.Equal(b.shape) {
		return mismatch(a, b)
	}
	return nil
}

func checkSameType(a, b typedValue) error {
	if a.kind != b.kind {
		return mismatch(a, b)
	}
	return checkSameShape(a, b)
}

func checkRank(v typedValue, n int) error {
	if len(v.shape) != n {
		return fmt.Errorf("%s %v must have %d dimensions", v.name, v.shape, n)
	}
	return nil
}

func checkKind(v typedValue, k Kind) error {
	if v.kind != k {
		return fmt.Errorf("%s is %v, must be %v", v.name, v.kind, k)
	}
	return nil
}

func lastExtent(s tensor.Shape) int64 { return s[len(s)-1] }

// Each check below returns an error unless an operation accepts the given inputs, outputs and weights.
// Arity and attributes have already been checked.

func checkCast(_ Attrs, in, out []typedValue, _ []Weight) error { return checkSameShape(in[0], out[0]) }

// checkUniform requires all inputs and the output to have the same kind and shape.
func checkUniform(_ Attrs, in, out []typedValue, _ []Weight) error {
	for _, v := range in[1:] {
		if err := checkSameType(in[0], v); err != nil {
			return err
		}
	}
	return checkSameType(in[0], out[0])
}

// checkBroadcast is like checkUniform, but broadcasts the second input along axes where its extent is 1.
func checkBroadcast(_ Attrs, in, out []typedValue, _ []Weight) error {
	a, b := in[0], in[1]
	if a.kind != b.kind || len(a.shape) != len(b.shape) {
		return mismatch(b, a)
	}
	for i, n := range b.shape {
		if n != a.shape[i] && n != 1 {
			return mismatch(b, a)
		}
	}
	return checkSameType(a, out[0])
}

func checkEmbedding(_ Attrs, in, outs []typedValue, _ []Weight) error {
	v, f, out := in[0], in[1], outs[0]
	if err := firstError(checkRank(v, 1), checkRank(f, 1), checkRank(out, 2), checkKind(f, F32), checkKind(out, F32)); err != nil {
		return err
	}
	if out.shape[0] != v.shape[0] || out.shape[1] != 2*f.shape[0] {
		return mismatch(out, f)
	}
	return nil
}

func firstError(errs ...error) error {
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}

func checkPatchify(a Attrs, in, out []typedValue, _ []Weight) error {
	return checkPatches(a, in[0], out[0])
}

func checkUnpatchify(a Attrs, in, out []typedValue, _ []Weight) error {
	return checkPatches(a, out[0], in[0])
}

func checkPatches(a Attrs, image, tokens typedValue) error {
	if err := firstError(checkRank(image, 4), checkRank(tokens, 3)); err != nil {
		return err
	}
	if image.kind != tokens.kind {
		return mismatch(image, tokens)
	}
	p, q := a.Patch[0], a.Patch[1]
	rows, cols := (image.shape[2]+p-1)/p, (image.shape[3]+q-1)/q
	if empty := image.shape[2] == 0 || image.shape[3] == 0; !empty && (image.shape[2] < p || image.shape[3] < q) {
		return fmt.Errorf("%s %v is smaller than one patch %v", image.name, image.shape, a.Patch)
	}
	want := tensor.Shape{image.shape[0], rows * cols, image.shape[1] * p * q}
	if !tokens.shape.Equal(want) {
		return fmt.Errorf("%s is %v, must be %v for %s %v in patches of %v", tokens.name, tokens.shape, want, image.name, image.shape, a.Patch)
	}
	return nil
}

func checkLinear(_ Attrs, in, out []typedValue, w []Weight) error {
	x, y := in[0], out[0]
	if err := firstError(checkKind(x, Compute), checkKind(y, Compute)); err != nil {
		return err
	}
	if len(x.shape) < 2 || len(w[0].Shape) != 2 {
		return fmt.Errorf("%s %v and weight %s %v must have at least 2 and exactly 2 dimensions", x.name, x.shape, w[0].Name, w[0].Shape)
	}
	if lastExtent(x.shape) != w[0].Shape[1] {
		return fmt.Errorf("%s %v cannot be multiplied by weight %s %v", x.name, x.shape, w[0].Name, w[0].Shape)
	}
	want := x.shape.Clone()
	want[len(want)-1] = w[0].Shape[0]
	if !y.shape.Equal(want) {
		return fmt.Errorf("%s is %v, must be %v", y.name, y.shape, want)
	}
	return checkVector(w[1:], w[0].Shape[0])
}

func checkVector(w []Weight, n int64) error {
	for _, v := range w {
		if !v.Shape.Equal(tensor.Shape{n}) {
			return fmt.Errorf("weight %s is %v, must be [%d]", v.Name, v.Shape, n)
		}
	}
	return nil
}

func checkNorm(_ Attrs, in, out []typedValue, w []Weight) error {
	x, y := in[0], out[0]
	if err := checkSameType(x, y); err != nil {
		return err
	}
	if len(x.shape) < 2 {
		return fmt.Errorf("%s %v must have at least 2 dimensions", x.name, x.shape)
	}
	return checkVector(w, lastExtent(x.shape))
}

func checkRMSNorm(a Attrs, in, out []typedValue, w []Weight) error {
	if a.Plus1 && len(w) == 0 {
		return fmt.Errorf("plus1 is set, but there is no scale weight")
	}
	return checkNorm(a, in, out, w)
}

func checkModulate(_ Attrs, in, out []typedValue, _ []Weight) error {
	x, scale, shift := in[0], in[1], in[2]
	if err := firstError(checkRank(x, 3), checkSameType(x, out[0]), checkSameType(scale, shift)); err != nil {
		return err
	}
	return checkPerSample(x, scale)
}

// checkPerSample requires v to be [B,D] when x is [B,S,D].
func checkPerSample(x, v typedValue) error {
	if v.kind != x.kind || !v.shape.Equal(tensor.Shape{x.shape[0], x.shape[2]}) {
		return mismatch(v, x)
	}
	return nil
}

func checkGatedAdd(_ Attrs, in, out []typedValue, _ []Weight) error {
	x, gate, y := in[0], in[1], in[2]
	if err := firstError(checkRank(x, 3), checkSameType(x, y), checkSameType(x, out[0])); err != nil {
		return err
	}
	return checkPerSample(x, gate)
}

func checkRoPE(_ Attrs, in, out []typedValue, _ []Weight) error {
	x, cos, sin := in[0], in[1], in[2]
	if err := firstError(checkRank(x, 4), checkSameType(x, out[0]), checkSameType(cos, sin), checkKind(cos, F32)); err != nil {
		return err
	}
	if x.shape[3]%2 != 0 || !cos.shape.Equal(tensor.Shape{x.shape[1], x.shape[3] / 2}) {
		return mismatch(cos, x)
	}
	return nil
}

func checkAttention(_ Attrs, in, out []typedValue, _ []Weight) error {
	q, k, v := in[0], in[1], in[2]
	if err := firstError(checkRank(q, 4), checkRank(k, 4), checkSameType(k, v), checkSameType(q, out[0]), checkKind(q, Compute), checkKind(k, Compute)); err != nil {
		return err
	}
	if q.shape[0] != k.shape[0] || q.shape[2] != k.shape[2] || q.shape[3] != k.shape[3] {
		return mismatch(q, k)
	}
	if k.shape[1] == 0 && q.shape[1] != 0 {
		return fmt.Errorf("%s %v has no keys", k.name, k.shape)
	}
	if len(in) > 3 {
		return checkMask(in[3], q, k)
	}
	return nil
}

func checkMask(mask, q, k typedValue) error {
	if err := firstError(checkRank(mask, 3), checkKind(mask, Compute)); err != nil {
		return err
	}
	m, b := mask.shape[0], q.shape[0]
	if m != 0 && m != b || mask.shape[1] != q.shape[1] || mask.shape[2] != k.shape[1] {
		return fmt.Errorf("mask %s is %v, must be [%d,%d,%d], or [0,%[4]d,%[5]d] for none", mask.name, mask.shape, b, q.shape[1], k.shape[1])
	}
	return nil
}

func checkConcat(a Attrs, in, out []typedValue, _ []Weight) error {
	return checkParts(a.Axis, out[0], in)
}

func checkSplit(a Attrs, in, out []typedValue, _ []Weight) error {
	return checkParts(a.Axis, in[0], out)
}

func checkParts(axis int, whole typedValue, parts []typedValue) error {
	if axis < 0 || axis >= len(whole.shape) {
		return fmt.Errorf("axis %d of %s %v does not exist", axis, whole.name, whole.shape)
	}
	sum := int64(0)
	for _, p := range parts {
		if len(p.shape) != len(whole.shape) || p.kind != whole.kind {
			return mismatch(p, whole)
		}
		for i := range p.shape {
			if i != axis && p.shape[i] != whole.shape[i] {
				return mismatch(p, whole)
			}
		}
		sum += p.shape[axis]
	}
	if sum != whole.shape[axis] {
		return fmt.Errorf("parts of %s add up to %d along axis %d, must be %d", whole.name, sum, axis, whole.shape[axis])
	}
	return nil
}

func checkReshape(_ Attrs, in, out []typedValue, _ []Weight) error {
	a, b := in[0], out[0]
	n, err := a.shape.Elements()
	if err != nil {
		return err
	}
	m, err := b.shape.Elements()
	if err != nil {
		return err
	}
	if n != m || a.kind != b.kind {
		return mismatch(a, b)
	}
	return nil
}

func checkTranspose(attrs Attrs, in, out []typedValue, _ []Weight) error {
	perm, a, b := attrs.Perm, in[0], out[0]
	if a.kind != b.kind || len(perm) != len(a.shape) || len(b.shape) != len(a.shape) {
		return mismatch(a, b)
	}
	for i, p := range perm {
		if p < 0 || p >= len(perm) || slices.Contains(perm[:i], p) {
			return fmt.Errorf("%v is not a permutation", perm)
		}
		if b.shape[i] != a.shape[p] {
			return mismatch(a, b)
		}
	}
	return nil
}

// maxRows is the number of rows that a float32 can index exactly.
const maxRows = 1 << 24

func checkTake(_ Attrs, in, out []typedValue, w []Weight) error {
	if len(in)-1+len(w) != 1 {
		return fmt.Errorf("needs exactly one source, a value or a weight, but has %d", len(in)-1+len(w))
	}
	rows, source := in[0], typedValue{kind: Compute}
	if len(w) == 1 {
		source.name, source.shape = w[0].Name, w[0].Shape
	} else {
		source = in[1]
	}
	if err := firstError(checkRank(rows, 1), checkKind(rows, F32)); err != nil {
		return err
	}
	if len(source.shape) == 0 || source.shape[0] > maxRows || source.shape[0] == 0 && rows.shape[0] > 0 {
		return fmt.Errorf("source %s %v must have 1 to %d rows", source.name, source.shape, maxRows)
	}
	want := source.shape.Clone()
	want[0] = rows.shape[0]
	if out[0].kind != source.kind || !out[0].shape.Equal(want) {
		return fmt.Errorf("%s is %v %v, must be %v %v", out[0].name, out[0].kind, out[0].shape, source.kind, want)
	}
	return nil
}
