// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package checkpoint

import (
	"errors"
	"fmt"
	"sort"

	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

// madePart is the virtual part of a quantised checkpoint. Its tensors are computed when they are read.
const madePart = 1 << 29

// quantisedFile presents each quantised weight of a checkpoint as one tensor with its own dtype, and hides the
// auxiliary tensors such as scales.
type quantisedFile struct {
	File    // the unmodified file
	tensors []Tensor
	byName  map[string]Tensor // including the converted copies
	made    []madeTensor      // sorted by offset
}

type madeTensor struct {
	Tensor
	weight *quantised.Weight
}

// plainKey is the metadata of a file whose tensors are all plain, whatever their names and dtypes. The
// node pack sets it in uploads, because a recorded graph applies the scales itself.
const plainKey = "distorch_plain"

// LooksQuantised reports whether a file is marked as plain, and would be read differently without that mark.
func LooksQuantised(f File) bool {
	if f.Metadata()[plainKey] == "" {
		return false
	}
	_, layout, err := (&quantisedFile{File: f}).readLayout()
	return err != nil || layout != nil && len(layout.Weights)+len(layout.Hidden) > 0
}

// readLayout returns the tensors of the file, and which of them form quantised weights.
func (q *quantisedFile) readLayout() ([]quantised.Tensor, *quantised.Layout, error) {
	all := make([]quantised.Tensor, len(q.File.Tensors()))
	for i, t := range q.File.Tensors() {
		all[i] = quantised.Tensor{Name: t.Name, DType: t.DType, Shape: t.Shape}
	}
	layout, err := quantised.Read(all, q.Metadata(), q.raw)
	return all, layout, err
}

// showQuantised returns a view of f if it has quantised weights, and otherwise f. On success, the result owns f.
func showQuantised(f File) (File, error) {
	if f.Metadata()[plainKey] != "" {
		return f, nil
	}
	q := &quantisedFile{File: f, byName: map[string]Tensor{}}
	all, layout, err := q.readLayout()
	if err != nil {
		return nil, fmt.Errorf("open %s: %w", f.Path(), err)
	}
	if layout == nil {
		return f, nil
	}
	var weights []*quantised.Weight
	for i, t := range f.Tensors() {
		if layout.Hidden[t.Name] {
			continue
		}
		w := layout.Weights[t.Name]
		if w == nil {
			w = &quantised.Weight{Tensor: all[i]}
		}
		t.DType, t.Shape, t.Form = w.DType, w.Shape, w.Form
		t.Copies = w.Refused == nil && w.DType.Float()
		if w.IsComputed() {
			if t, err = q.make(t, w); err != nil {
				return nil, err
			}
		}
		q.tensors, weights = append(q.tensors, t), append(weights, w)
		q.byName[t.Name] = t
	}
	for _, w := range weights {
		for _, d := range []tensor.DType{tensor.F32, tensor.F8E4M3B64} {
			c := w.Copy(d)
			if c == nil {
				continue
			}
			t, err := q.make(Tensor{Name: c.Name, DType: c.DType, Shape: c.Shape}, c)
			if err != nil {
				return nil, err
			}
			q.byName[t.Name] = t
		}
	}
	return q, nil
}

// Raw returns the tensors of a checkpoint as its files store them, including the codes and scales of quantised
// weights.
func Raw(f File) []Tensor {
	if q, ok := f.(*quantisedFile); ok {
		return q.File.Tensors()
	}
	return f.Tensors()
}

// make assigns a computed tensor its offset in madePart.
func (q *quantisedFile) make(t Tensor, w *quantised.Weight) (Tensor, error) {
	n, err := t.Shape.Bytes(t.DType)
	if err != nil {
		return t, fmt.Errorf("open %s: tensor %.200q: %w", q.Path(), t.Name, err)
	}
	t.Part, t.Offset, t.Size = madePart, 0, n
	if last := len(q.made) - 1; last >= 0 {
		t.Offset = q.made[last].Offset + int64(q.made[last].Size)
	}
	if t.Offset+int64(n) < 0 {
		return t, fmt.Errorf("open %s: its tensors are too large", q.Path())
	}
	q.made = append(q.made, madeTensor{t, w})
	return t, nil
}

// raw reads a tensor as the file stores it.
func (q *quantisedFile) raw(dst []byte, name string, offset int64) error {
	t, ok := q.File.Lookup(name)
	if !ok {
		return fmt.Errorf("tensor %.200q is missing", name)
	}
	return q.File.ReadAt(dst, t, offset)
}

func (q *quantisedFile) Tensors() []Tensor { return q.tensors }

func (q *quantisedFile) Lookup(name string) (Tensor, bool) {
	t, ok := q.byName[name]
	return t, ok
}

func (q *quantisedFile) ReadAt(dst []byte, t Tensor, offset int64) error {
	own, ok := q.byName[t.Name]
	if !ok {
		return fmt.Errorf("read tensor %.200q: %s has no such tensor", t.Name, q.Path())
	}
	if own.Part != madePart {
		return q.File.ReadAt(dst, own, offset)
	}
	if offset < 0 || offset > int64(own.Size) || int64(len(dst)) > int64(own.Size)-offset {
		return fmt.Errorf("read tensor %.200q: bytes %d to %d lie outside its %d", t.Name, offset, offset+int64(len(dst)), int64(own.Size))
	}
	return q.ReadPart(dst, madePart, own.Offset+offset)
}

func (q *quantisedFile) ReadPart(dst []byte, part int, offset int64) error {
	if part != madePart {
		return q.File.ReadPart(dst, part, offset)
	}
	if offset < 0 {
		return fmt.Errorf("read %s at %d", q.Path(), offset)
	}
	i := sort.Search(len(q.made), func(i int) bool { return q.made[i].Offset+int64(q.made[i].Size) > offset })
	for ; len(dst) > 0; i++ {
		if i >= len(q.made) {
			return errors.New("read behind the last tensor of " + q.Path())
		}
		m := &q.made[i]
		from := offset - m.Offset
		n := min(int64(len(dst)), int64(m.Size)-from)
		if err := m.weight.ReadAt(dst[:n], from, q.raw); err != nil {
			return fmt.Errorf("tensor %.200q: %w", m.Name, err)
		}
		dst, offset = dst[n:], offset+n
	}
	return nil
}
