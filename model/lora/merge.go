// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/tensor"
)

// change is one modification of a checkpoint's weight. Exactly one of set, towards, pair, full and product is set.
type change struct {
	use     int
	set     string
	towards string
	pair    *Pair
	full    *Full
	product *Product
}

// changes returns the load-time changes of a weight in order. Each use contributes its replacement, and its
// differences if it is merged.
func (o *Overlay) changes(name string) (all []change) {
	for u := range o.model.Uses {
		use := &o.model.Uses[u]
		if t, ok := use.Patch.Set[name]; ok {
			all = append(all, change{use: u, set: t.Name})
		}
		if use.Mode != Merge {
			continue
		}
		if t, ok := use.Patch.towards[name]; ok {
			all = append(all, change{use: u, towards: t.Name})
		}
		for i := range use.Patch.Pairs[name] {
			all = append(all, change{use: u, pair: &use.Patch.Pairs[name][i]})
		}
		for i := range use.Patch.Full[name] {
			all = append(all, change{use: u, full: &use.Patch.Full[name][i]})
		}
		for i := range use.Patch.Products[name] {
			all = append(all, change{use: u, product: &use.Patch.Products[name][i]})
		}
	}
	return all
}

// mergedRows computes n rows of a weight with changes applied. It dequantises the base weight to float32 and pads new
// columns with zeros. It then computes w + strength·factor·difference for each change in turn. Products are summed
// over the rank first, as in ComfyUI.
func (o *Overlay) mergedRows(v []float32, name string, changes []change, at, n, width int64) error {
	if err := o.base(v, name, at, n, width); err != nil {
		return err
	}
	for i, c := range changes {
		var err error
		switch {
		case c.pair != nil:
			err = o.addPair(v, c.use, *c.pair, o.model.Uses[c.use].Strength, at, n, width)
		case c.full != nil:
			err = o.addFull(v, c.use, *c.full, o.model.Uses[c.use].Strength, at, n, width)
		case c.product != nil:
			err = o.addProduct(v, name, changes[:i], c, at, n, width)
		case c.towards != "":
			err = o.addReplacement(v, c.use, name, c.towards, o.model.Uses[c.use].Strength, at, n)
		default:
			var set []float32
			set, err = values(o.files[c.use], c.set, at, n, width)
			copy(v, set)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// addProduct adds a Product's difference. For DoRA it interpolates between the weight and its renormalised form.
func (o *Overlay) addProduct(v []float32, name string, before []change, c change, at, n, width int64) error {
	p := c.product
	from, to := max(p.First, at), min(p.First+p.Rows, at+n)
	if from >= to {
		return nil
	}
	strength := o.model.Uses[c.use].Strength
	v = v[(from-at)*width : (to-at)*width]
	if !p.dora() {
		diff, err := o.difference(c.use, p, from, to-from)
		if err != nil {
			return err
		}
		by := strength * o.factorOf(c.use, p)
		for i := range to - from {
			addTimes(v[i*width:][:p.K], diff[i*p.K:(i+1)*p.K], by)
		}
		return nil
	}
	old := slices.Clone(v)
	if err := o.decomposed(v, name, before, c.use, p, from, to-from, width); err != nil || strength == 1 {
		return err
	}
	for i, x := range old {
		v[i] = x + float32(strength*(v[i]-x))
	}
	return nil
}

// addPair adds a low-rank difference to the rows that it changes.
func (o *Overlay) addPair(v []float32, use int, p Pair, strength float32, at, n, width int64) error {
	from, to := max(p.First, at), min(p.First+p.Rows, at+n)
	if from >= to {
		return nil
	}
	rank, k := p.Rank(), p.Down.Shape[1]
	up, err := values(o.files[use], p.Up.Name, p.From+from-p.First, to-from, rank)
	if err != nil {
		return err
	}
	down, err := values(o.files[use], p.Down.Name, 0, rank, k)
	if err != nil {
		return err
	}
	by := strength * o.scale(use, p)
	diff := make([]float32, k)
	for i := range to - from {
		clear(diff)
		addRows(diff, down, up[i*rank:(i+1)*rank])
		addTimes(v[(from-at+i)*width:][:k], diff, by)
	}
	return nil
}

// addRows adds Σ by[r]·rows[r] to to, with r ascending and every product and sum rounded. It handles four rows per
// pass to reduce memory traffic.
func addRows(to, rows, by []float32) {
	k := len(to)
	for ; len(by) >= 4; by, rows = by[4:], rows[4*k:] {
		a, b, c, d := rows[:k][:len(to)], rows[k:][:len(to)], rows[2*k:][:len(to)], rows[3*k:][:len(to)]
		w, x, y, z := by[0], by[1], by[2], by[3]
		for i, v := range to {
			v += float32(a[i] * w)
			v += float32(b[i] * x)
			v += float32(c[i] * y)
			to[i] = v + float32(d[i]*z)
		}
	}
	for r, x := range by {
		addTimes(to, rows[r*k:(r+1)*k], x)
	}
}

// addTimes adds from·by to to. The product and the sum are rounded separately, so that every CPU gives the same
// result.
func addTimes(to, from []float32, by float32) {
	to = to[:len(from)]
	for i, x := range from {
		to[i] += float32(x * by)
	}
}

// addFull adds a full-rank difference.
func (o *Overlay) addFull(v []float32, use int, d Full, strength float32, at, n, width int64) error {
	from, to := max(d.First, at), min(d.First+d.Rows, at+n)
	if from >= to {
		return nil
	}
	k := rowWidth(d.Tensor.Shape)
	all, err := values(o.files[use], d.Tensor.Name, d.From+from-d.First, to-from, k)
	if err != nil {
		return err
	}
	for i := range to - from {
		addTimes(v[(from-at+i)*width:][:k], all[i*k:(i+1)*k], strength)
	}
	return nil
}

// Float32s returns a computed weight as float32. It serves tests and comparisons with other implementations.
func (o *Overlay) Float32s(name string) ([]float32, tensor.Shape, error) {
	t, ok := o.Lookup(madePrefix + name)
	if !ok {
		return nil, nil, fmt.Errorf("no LoRA changes weight %s", plaintext.Quote(name))
	}
	raw := make([]byte, t.Size)
	if err := o.ReadAt(raw, t, 0); err != nil {
		return nil, nil, err
	}
	n, err := t.Shape.Elements()
	if err != nil {
		return nil, nil, err
	}
	out := make([]float32, n)
	return out, t.Shape, tensor.ToF32(out, raw, t.DType)
}
