// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

// term is a difference in the low-rank form that is added at run time: down [rank, columns] and up [rows, rank].
type term interface {
	at() group
	rank() int64
	// down writes rows first to first+n of the down matrix into to, which has width columns.
	down(o *Overlay, use int, first, n, width int64, to []float32) error
	// up writes rows first to first+n of the up matrix into to. Rows count from the start of the group. to starts
	// at the term's first column.
	up(o *Overlay, use int, first, n, width int64, to []float32) error
}

// terms returns the differences of a weight, except those that are applied through factors or element by element.
func (p *Patch) terms(weight string) (all []term) {
	if p.elementwise[weight] {
		return nil
	}
	for i := range p.Pairs[weight] {
		all = append(all, &p.Pairs[weight][i])
	}
	for i := range p.Full[weight] {
		all = append(all, &p.Full[weight][i])
	}
	for i := range p.Products[weight] {
		if x := &p.Products[weight][i]; x.crossed() > 0 {
			all = append(all, (*crossed)(x))
		}
	}
	return all
}

func (p *Pair) at() group   { return group{p.First, p.Rows} }
func (p *Pair) rank() int64 { return p.Rank() }

func (p *Pair) down(o *Overlay, use int, first, n, width int64, to []float32) error {
	k := p.Down.Shape[1]
	all, err := values(o.files[use], p.Down.Name, first, n, k)
	put(to, all, n, k, width, 1)
	return err
}

func (p *Pair) up(o *Overlay, use int, first, n, width int64, to []float32) error {
	all, err := values(o.files[use], p.Up.Name, p.From+first, n, p.Rank())
	put(to, all, n, p.Rank(), width, o.scale(use, *p))
	return err
}

// put copies n rows of k elements into rows of width elements, multiplied by by.
func put(to, from []float32, n, k, width int64, by float32) {
	if from == nil {
		return
	}
	for i := range n {
		for j, x := range from[i*k : (i+1)*k] {
			to[i*width+int64(j)] = x * by
		}
	}
}

func (f *Full) at() group { return group{f.First, f.Rows} }

// vector reports whether f changes a norm's scale. It is then applied to the norm's result as a diagonal matrix.
func (f *Full) vector() bool { return len(f.Tensor.Shape) == 1 }

// rank returns the rank of the pair that consists of the difference and an identity matrix.
func (f *Full) rank() int64 {
	if f.vector() {
		return f.Rows
	}
	return min(f.Rows, f.Tensor.Shape[1])
}

func (f *Full) down(o *Overlay, use int, first, n, width int64, to []float32) error {
	if f.vector() || f.Rows > f.Tensor.Shape[1] {
		diagonal(to, first, n, width)
		return nil
	}
	k := f.Tensor.Shape[1]
	all, err := values(o.files[use], f.Tensor.Name, f.From+first, n, k)
	put(to, all, n, k, width, 1)
	return err
}

func (f *Full) up(o *Overlay, use int, first, n, width int64, to []float32) error {
	if f.vector() {
		all, err := values(o.files[use], f.Tensor.Name, f.From+first, n, 1)
		for i, x := range all {
			to[int64(i)*width+first+int64(i)] = x
		}
		return err
	}
	k := f.Tensor.Shape[1]
	if f.Rows <= k {
		diagonal(to, first, n, width)
		return nil
	}
	all, err := values(o.files[use], f.Tensor.Name, f.From+first, n, k)
	put(to, all, n, k, width, 1)
	return err
}

// diagonal writes rows first to first+n of the identity matrix.
func diagonal(to []float32, first, n, width int64) {
	for i := range n {
		to[i*width+first+i] = 1
	}
}

// crossed is a LoHa written as one pair. Row i·r2+j of its down matrix is the elementwise product of row i of the
// first down and row j of the second. The columns of its up matrix are formed in the same way.
type crossed Product

// crossed returns the rank of a LoHa written as one pair. It returns 0 if p has no such form, or if that form is
// not smaller than the full difference.
func (p *Product) crossed() int64 {
	if p.Form != FormLoHa || p.dora() || len(p.parts) != 1 {
		return 0
	}
	if r := p.A.Down.Shape[0] * p.B.Down.Shape[0]; r < min(p.Rows, p.K) {
		return r
	}
	return 0
}

func (p *crossed) at() group   { return group{p.First, p.Rows} }
func (p *crossed) rank() int64 { return (*Product)(p).crossed() }

func (p *crossed) down(o *Overlay, use int, first, n, width int64, to []float32) error {
	ra, rb := p.A.Down.Shape[0], p.B.Down.Shape[0]
	a, err := values(o.files[use], p.A.Down.Name, 0, ra, p.K)
	if err != nil {
		return err
	}
	b, err := values(o.files[use], p.B.Down.Name, 0, rb, p.K)
	if err != nil {
		return err
	}
	for i := range n {
		x, y := a[(first+i)/rb*p.K:], b[(first+i)%rb*p.K:]
		for j := range p.K {
			to[i*width+j] = x[j] * y[j]
		}
	}
	return nil
}

func (p *crossed) up(o *Overlay, use int, first, n, width int64, to []float32) error {
	ra, rb := p.A.Down.Shape[0], p.B.Down.Shape[0]
	a, err := values(o.files[use], p.A.Up.Name, p.parts[0].from+first, n, ra)
	if err != nil {
		return err
	}
	b, err := values(o.files[use], p.B.Up.Name, p.parts[0].from+first, n, rb)
	if err != nil {
		return err
	}
	by := o.factorOf(use, (*Product)(p))
	for i := range n {
		for l, x := range a[i*ra : (i+1)*ra] {
			for j, y := range b[i*rb : (i+1)*rb] {
				to[i*width+int64(l)*rb+int64(j)] = x * y * by
			}
		}
	}
	return nil
}
