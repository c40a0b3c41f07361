// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"runtime"
	"slices"
	"sort"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/tensor"
)

// madePart is the part number of an Overlay's computed tensors. No checkpoint has that many parts.
const madePart = 1 << 30

// madePrefix starts the names of an Overlay's computed tensors, so that they cannot collide with the checkpoint's.
const madePrefix = "lora:"

// Overlay presents a checkpoint with LoRAs as one checkpoint. Its additional tensors are computed on reading, a
// few rows at a time. It owns the LoRA files but not the checkpoint. It is safe for concurrent reads.
type Overlay struct {
	checkpoint.File
	source func(string) arch.Source
	model  *Model
	files  []checkpoint.File // one for each use
	alphas []map[string]float32
	made   []checkpoint.Tensor // sorted by offset
	index  map[string]int      // by weight name
	owns   bool                // Close also closes the checkpoint
	// lengths caches DoRA's norms. All overlays of one model share it.
	lengths *lengths
}

// NewOverlay returns base with the LoRAs of m. The files must be in the order of m.Uses. source locates the base
// weights in the checkpoint. NewOverlay reads every alpha.
func NewOverlay(base checkpoint.File, source func(string) arch.Source, m *Model, files []checkpoint.File) (*Overlay, error) {
	o := &Overlay{File: base, source: source, model: m, files: files, index: map[string]int{}, lengths: &lengths{known: map[lengthOf]func() ([]float32, error){}}}
	if len(files) != len(m.Uses) {
		return nil, fmt.Errorf("%d LoRA files for %d LoRAs", len(files), len(m.Uses))
	}
	offset := int64(0)
	for _, name := range slices.Sorted(maps.Keys(m.Computed)) {
		made := m.Computed[name]
		n, err := made.Shape.Bytes(made.DType)
		if err != nil {
			return nil, fmt.Errorf("weight %s: %w", name, err)
		}
		o.index[name] = len(o.made)
		o.made = append(o.made, checkpoint.Tensor{Name: madePrefix + name, DType: made.DType, Shape: made.Shape, Part: madePart, Offset: offset, Size: n})
		offset += int64(n)
	}
	for i := range m.Uses {
		alphas, err := readAlphas(files[i], m.Uses[i].Patch)
		if err != nil {
			return nil, fmt.Errorf("LoRA %s: %w", m.Uses[i].Name, err)
		}
		o.alphas = append(o.alphas, alphas)
	}
	return o, nil
}

func readAlphas(f checkpoint.File, p *Patch) (map[string]float32, error) {
	names := map[string]bool{}
	for _, pairs := range p.Pairs {
		for _, x := range pairs {
			names[x.Alpha] = true
		}
	}
	for _, products := range p.Products {
		for _, x := range products {
			names[x.Alpha] = x.AlphaRank > 0 || names[x.Alpha]
		}
	}
	out := map[string]float32{}
	for _, name := range slices.Sorted(maps.Keys(names)) {
		if name == "" || !names[name] {
			continue
		}
		a, err := readNumber(f, name)
		if err != nil {
			return nil, err
		}
		if math.IsNaN(a) || math.IsInf(a, 0) || math.Abs(a) > math.MaxFloat32 {
			return nil, fmt.Errorf("%s is %g: the file is damaged, or its training failed", plaintext.Quote(name), a)
		}
		out[name] = float32(a)
	}
	return out, nil
}

// Source returns the location of a weight of the model with LoRAs.
func (o *Overlay) Source(name string) arch.Source {
	if _, ok := o.index[name]; ok {
		return arch.Source{Slices: []arch.Slice{{Tensor: madePrefix + name}}}
	}
	return o.source(name)
}

// Lookup finds a tensor of the overlay or of the checkpoint.
func (o *Overlay) Lookup(name string) (checkpoint.Tensor, bool) {
	if len(name) > len(madePrefix) && name[:len(madePrefix)] == madePrefix {
		if i, ok := o.index[name[len(madePrefix):]]; ok {
			return o.made[i], true
		}
	}
	return o.File.Lookup(name)
}

// Tensors returns the checkpoint's tensors followed by the computed ones.
func (o *Overlay) Tensors() []checkpoint.Tensor {
	return append(slices.Clone(o.File.Tensors()), o.made...)
}

// ReadAt fills dst with bytes of a tensor.
func (o *Overlay) ReadAt(dst []byte, t checkpoint.Tensor, offset int64) error {
	if t.Part != madePart {
		return o.File.ReadAt(dst, t, offset)
	}
	return o.ReadPart(dst, madePart, t.Offset+offset)
}

// ReadPart fills dst from a position within a part.
func (o *Overlay) ReadPart(dst []byte, part int, offset int64) error {
	if part != madePart {
		return o.File.ReadPart(dst, part, offset)
	}
	if offset < 0 {
		return fmt.Errorf("read of a LoRA's weights at %d", offset)
	}
	i := sort.Search(len(o.made), func(i int) bool { return o.made[i].Offset+int64(o.made[i].Size) > offset })
	for ; len(dst) > 0; i++ {
		if i >= len(o.made) {
			return errors.New("read behind the last weight of a LoRA")
		}
		t := &o.made[i]
		from := offset - t.Offset
		n := min(int64(len(dst)), int64(t.Size)-from)
		name := t.Name[len(madePrefix):]
		if err := o.fill(dst[:n], name, o.model.Computed[name], from); err != nil {
			return fmt.Errorf("weight %s with LoRAs: %w", name, err)
		}
		dst, offset = dst[n:], offset+n
	}
	return nil
}

// Reopen opens the checkpoint and the LoRA files again. The new overlay owns all of them.
func (o *Overlay) Reopen() (checkpoint.File, error) {
	base, err := o.File.Reopen()
	if err != nil {
		return nil, err
	}
	again := *o
	again.File, again.files, again.owns = base, nil, true
	for _, f := range o.files {
		opened, err := f.Reopen()
		if err != nil {
			return nil, errors.Join(err, again.Close())
		}
		again.files = append(again.files, opened)
	}
	return &again, nil
}

// Close closes the LoRA files. It closes the checkpoint only if Reopen opened it.
func (o *Overlay) Close() error {
	var errs []error
	if o.owns {
		errs = append(errs, o.File.Close())
	}
	for _, f := range o.files {
		errs = append(errs, f.Close())
	}
	return errors.Join(errs...)
}

// stretchValues limits the number of values that one worker holds at a time.
const stretchValues = 1 << 18

// fill computes the bytes of a computed weight, starting at offset. It processes the rows in parallel.
func (o *Overlay) fill(dst []byte, name string, m ComputedWeight, offset int64) error {
	width := rowWidth(m.Shape)
	if m.kind == madeMerged || m.kind == madeDifference {
		width = rowWidth(o.model.shapes[m.target])
	}
	row := width * int64(m.DType.Size())
	first, last := offset/row, (offset+int64(len(dst))+row-1)/row
	per := max(1, stretchValues/width)
	var g errgroup.Group
	g.SetLimit(runtime.GOMAXPROCS(0))
	for at := first; at < last; at += per {
		g.Go(func() error {
			n := min(per, last-at)
			v := make([]float32, n*width)
			if err := o.rows(v, name, m, at, n, width); err != nil {
				return err
			}
			raw := make([]byte, n*row)
			if err := encode(raw, v, m.DType); err != nil {
				return err
			}
			// dst may start inside the first row.
			begin := at*row - offset
			if begin < 0 {
				raw, begin = raw[-begin:], 0
			}
			copy(dst[begin:], raw)
			return nil
		})
	}
	return g.Wait()
}

// encode rounds v once to d, which must be F32, BF16 or F16.
func encode(dst []byte, v []float32, d tensor.DType) error {
	switch d {
	case tensor.F32:
		tensor.PutF32(dst, v)
	case tensor.BF16:
		half := make([]uint16, len(v))
		tensor.BF16FromF32s(half, v)
		tensor.PutBF16(dst, half)
	case tensor.F16:
		return tensor.PutFloats(dst, v, d)
	default:
		return fmt.Errorf("weights with LoRAs are F32, BF16 or F16, not %v", d)
	}
	return nil
}

// rows computes n rows of a computed weight.
func (o *Overlay) rows(v []float32, name string, m ComputedWeight, at, n, width int64) error {
	switch m.kind {
	case madeDown:
		return o.down(v, m, at, n, width)
	case madeUp:
		return o.up(v, m, at, n, width)
	case madeFactorA, madeFactorB:
		return o.factorRows(v, m, at, n)
	case madeDifference:
		return o.differenceRows(v, m, at, n, width)
	}
	return o.mergedRows(v, name, o.changes(name), at, n, width)
}
