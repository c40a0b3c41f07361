// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/tensor"
)

// Form is the way in which matrices combine into a difference.
type Form string

// The forms (ComfyUI comfy/weight_adapter; LyCORIS).
const (
	FormPair Form = "LoRA" // A with a magnitude. Without one it is a Pair.
	FormLoHa Form = "LoHa" // A∘B, element by element
	FormLoKr Form = "LoKr" // A⊗B, the Kronecker product
)

// Factor is the matrix Up, or the product Up·Down if Down has a name.
type Factor struct{ Up, Down Tensor }

func (f Factor) pair() bool { return f.Down.Name != "" }

func (f Factor) shape() (n, k int64) {
	if f.pair() {
		return f.Up.Shape[0], f.Down.Shape[1]
	}
	return f.Up.Shape[0], f.Up.Shape[1]
}

// Product is a difference that is computed from several matrices. It changes rows First to First+Rows of a weight.
type Product struct {
	Form Form
	A, B Factor
	// Magnitude holds DoRA's target norms for the rows [n,1] or columns [1,k] of the changed weight. Its name is
	// empty without DoRA.
	Magnitude  Tensor
	Alpha      string   // see Pair
	AlphaValue *float32 // see Pair
	AlphaRank  int64    // the rank that divides alpha, or 0 to ignore alpha
	K          int64    // columns of the weight
	First      int64
	Rows       int64
	parts      []rows // maps the difference's rows to the weight's
}

func (p *Product) dora() bool { return p.Magnitude.Name != "" }

// byRows reports whether DoRA normalises rows instead of columns.
func (p *Product) byRows() bool { return p.Magnitude.Shape[0] == p.Rows }

// kronecker reports whether the two LoKr factors can be applied to a linear without forming their product.
func (p *Product) kronecker() bool {
	return p.Form == FormLoKr && !p.dora() && len(p.parts) == 1 && p.parts[0].from == 0
}

// product returns a layer's Product and the names of its tensors. It returns nil if the layer has none.
func (m *model) product(c *Change, to []rows) (*Product, []string, error) {
	p, err := c.factors()
	if p == nil || err != nil {
		return nil, nil, err
	}
	p.parts, p.Rows, p.First = to, total(to), to[0].first
	n, k := p.A.shape()
	switch bn, bk := p.B.size(); p.Form {
	case FormLoKr:
		if n > p.Rows || k > maxColumns || bn > p.Rows || bk > maxColumns {
			return nil, nil, fmt.Errorf("the LoKr's factors [%d,%d] and [%d,%d] are larger than the layer", n, k, bn, bk)
		}
		n, k = n*bn, k*bk
	case FormLoHa:
		if bn != n || bk != k {
			return nil, nil, fmt.Errorf("the LoHa's factors are [%d,%d] and [%d,%d]: must be equal", n, k, bn, bk)
		}
	}
	if n != p.Rows {
		return nil, nil, fmt.Errorf("the %s has %d rows, the layer %d", p.Form, n, p.Rows)
	}
	for _, r := range to {
		s := m.shapes[r.weight]
		if len(s) != 2 || r.weight != to[0].weight {
			return nil, nil, fmt.Errorf("%s %v is no matrix of its own", r.weight, s)
		}
		if p.K = s[1]; k != p.K {
			return nil, nil, fmt.Errorf("the %s has %d columns, the layer %d", p.Form, k, p.K)
		}
		p.First = min(p.First, r.first)
	}
	if p.dora() {
		s := p.Magnitude.Shape
		if len(s) != 2 || !s.Equal(tensor.Shape{p.Rows, 1}) && !s.Equal(tensor.Shape{1, p.K}) {
			return nil, nil, fmt.Errorf("%s is %v: must be [%d,1] or [1,%d]", plaintext.Quote(p.Magnitude.Name), s, p.Rows, p.K)
		}
		if err := plain(p.Magnitude); err != nil {
			return nil, nil, err
		}
	}
	return p, p.keys(), nil
}

// maxColumns limits a factor's size, so that products of sizes cannot overflow.
const maxColumns = 1 << 24

func (f Factor) size() (n, k int64) {
	if f.Up.Name == "" {
		return 0, 0
	}
	return f.shape()
}

// keys returns the names of the tensors, except alpha.
func (p *Product) keys() (all []string) {
	for _, t := range []Tensor{p.A.Up, p.A.Down, p.B.Up, p.B.Down, p.Magnitude} {
		if t.Name != "" {
			all = append(all, t.Name)
		}
	}
	return all
}

// factors returns the Product that a layer's tensors form. It returns nil for a plain pair or a layer without
// factors.
func (c *Change) factors() (p *Product, err error) {
	has := func(roles ...Role) bool {
		for _, r := range roles {
			if _, ok := c.Tensors[r]; ok {
				return true
			}
		}
		return false
	}
	p = &Product{Magnitude: matrix(c.Tensors[Magnitude])}
	var errs [2]error
	switch {
	case has(Up, Down): // ComfyUI's order: LoRA, LoHa, LoKr
		if !p.dora() {
			return nil, nil
		}
		p.Form = FormPair
		p.A, errs[0] = c.factor("", Up, Down)
	case has(HadaUp1, HadaDown1, HadaUp2, HadaDown2):
		p.Form = FormLoHa
		p.A, errs[0] = c.factor("", HadaUp1, HadaDown1)
		p.B, errs[1] = c.factor("", HadaUp2, HadaDown2)
	case has(Kron1, Kron2, KronUp1, KronDown1, KronUp2, KronDown2):
		p.Form = FormLoKr
		p.A, errs[0] = c.factor(Kron1, KronUp1, KronDown1)
		p.B, errs[1] = c.factor(Kron2, KronUp2, KronDown2)
	default:
		return nil, nil
	}
	if err := errors.Join(errs[:]...); err != nil {
		return nil, err
	}
	for _, f := range []Factor{p.A, p.B} {
		if f.pair() {
			p.AlphaRank = f.Down.Shape[0]
		}
	}
	if p.Form == FormLoHa {
		p.AlphaRank = p.A.Down.Shape[0]
	}
	return p, nil
}

// factor returns the matrix with the role whole, or else the pair of up and down.
func (c *Change) factor(whole, up, down Role) (Factor, error) {
	if t, ok := c.Tensors[whole]; ok {
		t = matrix(t)
		if len(t.Shape) != 2 || t.Shape[0] < 1 || t.Shape[1] < 1 {
			return Factor{}, fmt.Errorf("%s is %v: must be a matrix", plaintext.Quote(t.Name), t.Shape)
		}
		return Factor{Up: t}, plain(t)
	}
	u, hasUp := c.Tensors[up]
	d, hasDown := c.Tensors[down]
	if !hasUp || !hasDown {
		missing := up
		if hasUp {
			missing = down
		}
		return Factor{}, fmt.Errorf("it has no %s", missing)
	}
	f := Factor{matrix(u), matrix(d)}
	return f, fits(f.Up, f.Down)
}

// factor reads rows of a matrix or of the product of two, summed over the rank.
func (o *Overlay) factor(use int, f Factor, first, n int64) ([]float32, error) {
	_, k := f.shape()
	if !f.pair() {
		return values(o.files[use], f.Up.Name, first, n, k)
	}
	rank := f.Down.Shape[0]
	up, err := values(o.files[use], f.Up.Name, first, n, rank)
	if err != nil {
		return nil, err
	}
	down, err := values(o.files[use], f.Down.Name, 0, rank, k)
	if err != nil {
		return nil, err
	}
	out := make([]float32, n*k)
	for i := range n {
		addRows(out[i*k:(i+1)*k], down, up[i*rank:(i+1)*rank])
	}
	return out, nil
}

// difference returns n rows of p's difference, starting at row at of the weight. Alpha is not applied.
func (o *Overlay) difference(use int, p *Product, at, n int64) ([]float32, error) {
	out := make([]float32, n*p.K)
	for _, r := range p.parts {
		from, to := max(r.first, at), min(r.first+r.count, at+n)
		if from >= to {
			continue
		}
		if err := o.product(out[(from-at)*p.K:(to-at)*p.K], use, p, r.from+from-r.first, to-from); err != nil {
			return nil, err
		}
	}
	return out, nil
}

// product computes n rows of the difference. first counts the difference's rows.
func (o *Overlay) product(out []float32, use int, p *Product, first, n int64) error {
	if p.Form == FormLoKr {
		return o.kronecker(out, use, p, first, n)
	}
	a, err := o.factor(use, p.A, first, n)
	if err != nil {
		return err
	}
	copy(out, a)
	if p.Form == FormPair {
		return nil
	}
	b, err := o.factor(use, p.B, first, n)
	for i := range b {
		out[i] *= b[i]
	}
	return err
}

// kronecker computes rows of A⊗B. With n rows in B, row i is the Kronecker product of A's row i/n and B's row i
// mod n.
func (o *Overlay) kronecker(out []float32, use int, p *Product, first, count int64) error {
	_, ka := p.A.shape()
	nb, kb := p.B.shape()
	low := first / nb
	a, err := o.factor(use, p.A, low, (first+count-1)/nb-low+1)
	if err != nil {
		return err
	}
	from, rows := int64(0), nb // all rows of B, unless the range does not wrap around
	if first%nb+count <= nb {
		from, rows = first%nb, count
	}
	b, err := o.factor(use, p.B, from, rows)
	if err != nil {
		return err
	}
	for i := range count {
		x := a[((first+i)/nb-low)*ka:][:ka]
		y := b[((first+i)%nb-from)*kb:][:kb]
		row := out[i*p.K : (i+1)*p.K]
		for j, s := range x {
			for l, v := range y {
				row[int64(j)*kb+int64(l)] = s * v
			}
		}
	}
	return nil
}

// factorOf returns p's scale without the strength: alpha/rank, or 1.
func (o *Overlay) factorOf(use int, p *Product) float32 {
	switch {
	case p.AlphaRank == 0:
		return 1
	case p.AlphaValue != nil:
		return *p.AlphaValue / float32(p.AlphaRank)
	case p.Alpha == "":
		return 1
	}
	return o.alphas[use][p.Alpha] / float32(p.AlphaRank)
}

// whole returns n rows of p's difference at strength 1. first is relative to p.First.
func (o *Overlay) whole(use int, weight string, p *Product, first, n int64) ([]float32, error) {
	at, by := p.First+first, o.factorOf(use, p)
	if !p.dora() {
		diff, err := o.difference(use, p, at, n)
		for i := range diff {
			diff[i] *= by
		}
		return diff, err
	}
	before, width := o.changes(weight), o.model.shapes[weight][1]
	old := make([]float32, n*width)
	if err := o.mergedRows(old, weight, before, at, n, width); err != nil {
		return nil, err
	}
	now := slices.Clone(old)
	if err := o.decomposed(now, weight, before, use, p, at, n, width); err != nil {
		return nil, err
	}
	diff := make([]float32, n*p.K)
	for i := range n {
		for j := range p.K {
			diff[i*p.K+j] = now[i*width+j] - old[i*width+j]
		}
	}
	return diff, nil
}
