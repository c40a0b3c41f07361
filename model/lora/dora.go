// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"math"
	"runtime"
	"sync"

	"golang.org/x/sync/errgroup"
)

// epsilon is float32's machine epsilon. It is added to norms before dividing by them, as in
// ComfyUI (comfy/weight_adapter/base.py, weight_decompose).
const epsilon = 1.0 / (1 << 23)

// lengths caches column norms, because computing them takes a pass over a whole weight.
type lengths struct {
	mu    sync.Mutex
	known map[lengthOf]func() ([]float32, error)
}

type lengthOf struct {
	weight string
	use    int
	first  int64
}

// decomposed applies DoRA in place to v, which holds rows at to at+n of a weight W. It computes
// V = W + difference, then multiplies each row or column by its magnitude divided by its norm.
// A row's norm is taken from W. before lists the changes that produced v.
func (o *Overlay) decomposed(v []float32, name string, before []change, use int, p *Product, at, n, width int64) error {
	diff, err := o.difference(use, p, at, n)
	if err != nil {
		return err
	}
	by, k := o.factorOf(use, p), p.K
	if p.byRows() {
		m, err := values(o.files[use], p.Magnitude.Name, at-p.First, n, 1)
		if err != nil {
			return err
		}
		for i := range n {
			row := v[i*width:][:k]
			sum := 0.0
			for _, x := range row {
				sum += float64(x) * float64(x)
			}
			scale := m[i] / (float32(math.Sqrt(sum)) + epsilon)
			for j, d := range diff[i*k : (i+1)*k] {
				row[j] = (row[j] + float32(d*by)) * scale
			}
		}
		return nil
	}
	scales, err := o.columns(name, before, use, p, width)
	if err != nil {
		return err
	}
	for i := range n {
		row := v[i*width:][:k]
		for j, d := range diff[i*k : (i+1)*k] {
			row[j] = (row[j] + float32(d*by)) * scales[j]
		}
	}
	return nil
}

// columns returns each column's magnitude divided by its norm in W + difference.
func (o *Overlay) columns(name string, before []change, use int, p *Product, width int64) ([]float32, error) {
	key := lengthOf{name, use, p.First}
	o.lengths.mu.Lock()
	known, ok := o.lengths.known[key]
	if !ok {
		known = sync.OnceValues(func() ([]float32, error) { return o.measure(name, before, use, p, width) })
		o.lengths.known[key] = known
	}
	o.lengths.mu.Unlock()
	return known()
}

// measure sums squares within ranges of a fixed size, then adds the ranges in order. The result
// therefore does not depend on the number of processors.
func (o *Overlay) measure(name string, before []change, use int, p *Product, width int64) ([]float32, error) {
	per := max(1, stretchValues/p.K)
	sums := make([][]float64, (p.Rows+per-1)/per)
	by := o.factorOf(use, p)
	var g errgroup.Group
	g.SetLimit(runtime.GOMAXPROCS(0))
	for i := range sums {
		g.Go(func() error {
			at := p.First + int64(i)*per
			n := min(per, p.First+p.Rows-at)
			v := make([]float32, n*width)
			if err := o.mergedRows(v, name, before, at, n, width); err != nil {
				return err
			}
			diff, err := o.difference(use, p, at, n)
			if err != nil {
				return err
			}
			sum := make([]float64, p.K)
			for i := range n {
				row := v[i*width:][:p.K]
				for j, d := range diff[i*p.K : (i+1)*p.K] {
					x := row[j] + float32(d*by)
					sum[j] += float64(x) * float64(x)
				}
			}
			sums[i] = sum
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	out, err := values(o.files[use], p.Magnitude.Name, 0, 1, p.K)
	if err != nil {
		return nil, err
	}
	for j := range out {
		sum := 0.0
		for _, s := range sums {
			sum += s[j]
		}
		out[j] /= float32(math.Sqrt(sum)) + epsilon
	}
	return out, nil
}
