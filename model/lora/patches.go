// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/tensor"
)

// PatchesKey is the metadata key that lists a file's patches. A client sends such a file with the patches of one
// ComfyUI LoRA loader.
const PatchesKey = "distorch_lora"

// maxPatches limits the list's length in bytes. maxStretches limits the patches of one weight, because each adds
// nodes to the graph.
const (
	maxPatches   = 16 << 20
	maxStretches = 64
)

// The kinds of patch. LoHa and LoKr tensors and DoRA magnitudes are identified by the last component of their
// names, as in LoRA files.
const (
	patchLoRA = "lora" // tensors up [n,r] and down [r,k], maybe dora_scale
	patchDiff = "diff" // one tensor of the shape of the weight's rows
	patchSet  = "set"  // one tensor in place of a norm's weight
	patchLoHa = "loha" // hada_w1_a and so on
	patchLoKr = "lokr" // lokr_w1 and so on
)

// swapScaleShift is the only supported patch function. It swaps the halves of a modulation's rows (ComfyUI
// comfy/utils.py, flux_to_diffusers).
const swapScaleShift = "swap_scale_shift"

// WeightPatch is one entry in a file's list of patches.
type WeightPatch struct {
	Key      string // the weight, under ComfyUI's name without "diffusion_model."
	Kind     string
	Offset   *[3]int64 // dimension, first index and count of the changed range, or nil for the whole weight
	Function string    // function applied to the difference, or ""
	Alpha    *float32  // nil means a factor of 1
	Tensors  []Tensor
	// Reshape is the shape to which a pair pads the weight with zeros. It is nil
	// for a weight that keeps its shape.
	Reshape tensor.Shape
	// UnknownFields lists the entry's unknown properties. Match refuses such a patch.
	UnknownFields string
}

// keys returns the patch's name for messages.
func (p *WeightPatch) keys() []string { return []string{p.Key} }

// Read calls ParsePatches if the metadata lists patches, and Parse otherwise.
func Read(tensors []Tensor, metadata map[string]string) (*File, error) {
	if text, ok := metadata[PatchesKey]; ok {
		return ParsePatches(text, tensors)
	}
	f, err := Parse(tensors)
	if err == nil {
		f.MetadataScale = ReadScale(metadata)
	}
	return f, err
}

// ParsePatches parses the list of patches of a file with the given tensors. The text is a JSON list of objects
// with key, type, offset, function, alpha, reshape and tensors. Match checks the patches against a model.
func ParsePatches(text string, tensors []Tensor) (*File, error) {
	switch {
	case len(text) > maxPatches:
		return nil, fmt.Errorf("a list of patches of %d bytes, at most %d", len(text), maxPatches)
	case len(tensors) > maxTensors:
		return nil, fmt.Errorf("%d tensors, at most %d", len(tensors), maxTensors)
	}
	var list []map[string]json.RawMessage
	if err := json.Unmarshal([]byte(text), &list); err != nil {
		return nil, fmt.Errorf("%s is no list of patches: %w", PatchesKey, err)
	}
	if len(list) == 0 {
		return nil, errors.New("its list of patches is empty")
	}
	known := make(map[string]Tensor, len(tensors))
	for _, t := range tensors {
		known[t.Name] = t
	}
	f := &File{Style: "client", Patches: make([]WeightPatch, 0, min(len(list), maxTensors))}
	used := map[string]bool{}
	for i, fields := range list {
		if i == maxTensors {
			return nil, fmt.Errorf("%d patches, at most %d", len(list), maxTensors)
		}
		p, err := readPatch(fields, known)
		if err != nil {
			return nil, fmt.Errorf("patch %d of %s: %w", i, plaintext.Quote(p.Key), err)
		}
		for _, t := range p.Tensors {
			used[t.Name] = true
		}
		if c, err := p.change(); err == nil {
			for _, r := range ranked() {
				if s := c.Tensors[r].Shape; len(s) > 0 {
					f.Rank = max(f.Rank, s[0])
				}
			}
		}
		f.Patches = append(f.Patches, p)
	}
	for _, t := range tensors {
		if !used[t.Name] {
			f.Unassigned = append(f.Unassigned, t)
		}
	}
	return f, nil
}

// readPatch reads one object of the list.
func readPatch(fields map[string]json.RawMessage, known map[string]Tensor) (p WeightPatch, err error) {
	var names []string
	var alpha *float64
	var offset []int64
	into := map[string]any{"key": &p.Key, "type": &p.Kind, "offset": &offset, "function": &p.Function, "alpha": &alpha, "reshape": &p.Reshape, "tensors": &names}
	var foreign []string
	for name, raw := range fields {
		to, ok := into[name]
		if !ok {
			if string(raw) != "null" {
				foreign = append(foreign, name)
			}
			continue
		}
		if e := json.Unmarshal(raw, to); e != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w", name, e))
		}
	}
	slices.Sort(foreign)
	p.UnknownFields = strings.Join(foreign, ", ")
	switch {
	case err != nil:
		return p, err
	case p.Key == "":
		return p, errors.New("it names no weight")
	case offset != nil && len(offset) != 3:
		return p, fmt.Errorf("offset %v: dimension, first and count are taken", offset)
	case len(names) == 0:
		return p, errors.New("it has no tensor")
	}
	if offset != nil {
		p.Offset = (*[3]int64)(offset)
	}
	if alpha != nil {
		a := float32(*alpha)
		if math.IsInf(float64(a), 0) {
			return p, fmt.Errorf("alpha %g is no float32", *alpha)
		}
		p.Alpha = &a
	}
	for _, n := range names {
		t, ok := known[n]
		if !ok {
			return p, fmt.Errorf("tensor %s is not in the file", plaintext.Quote(n))
		}
		p.Tensors = append(p.Tensors, t)
	}
	return p, nil
}

// matchPatches adds the changes of a file of patches to out. The client's model has every weight that it patches,
// so a patch that does not fit is refused instead of listed as unused.
func (m *model) matchPatches(f *File, out *Patch) {
	refuse := func(keys []string, format string, args ...any) {
		out.Refused = append(out.Refused, Note{keys, fmt.Sprintf(format, args...)})
	}
	taken := map[slot]bool{}
	stretches := map[string]int{}
	for i := range f.Patches {
		p := &f.Patches[i]
		at := slot{weight: p.Key}
		if p.Offset != nil {
			at.first, at.count = p.Offset[1], p.Offset[2]
		}
		stretches[p.Key]++
		var err error
		switch {
		case taken[at]:
			err = errors.New("another patch changes the same rows; ComfyUI has one for each")
		case stretches[p.Key] > maxStretches:
			err = fmt.Errorf("more than %d patches of one weight", maxStretches)
		default:
			err = m.patch(p, out)
		}
		taken[at] = true
		if err != nil {
			refuse(f.Patches[i].keys(), "%v", err)
		} else {
			out.Layers++
		}
	}
	for _, t := range f.Unassigned {
		refuse([]string{t.Name}, "no patch has this tensor")
	}
	slices.SortStableFunc(out.Refused, func(a, b Note) int { return cmp.Compare(a.Keys[0], b.Keys[0]) })
}

// change converts the patch to the form that Parse gives a layer.
func (p *WeightPatch) change() (*Change, error) {
	c := &Change{Layer: p.Key, Tensors: map[Role]Tensor{}}
	rest := p.Tensors
	switch p.Kind {
	case patchLoRA:
		if len(rest) < 2 {
			return nil, fmt.Errorf("a patch of type %s has %d tensors, up and down are taken", p.Kind, len(rest))
		}
		c.Tensors[Up], c.Tensors[Down], rest = rest[0], rest[1], rest[2:]
		if p.Reshape != nil {
			c.Tensors[Reshape] = Tensor{}
		}
	case patchLoHa, patchLoKr:
	default:
		return nil, fmt.Errorf("patches of type %s", plaintext.Quote(p.Kind))
	}
	for _, t := range rest {
		_, e := cut(endings(), t.Name)
		own := e.role == Magnitude || p.Kind == patchLoHa && strings.HasPrefix(string(e.role), "hada_") || p.Kind == patchLoKr && strings.HasPrefix(string(e.role), "lokr_")
		if _, twice := c.Tensors[e.role]; !own || twice {
			return nil, fmt.Errorf("tensor %s of a patch of type %s (a convolution's mid, or another part that is not known)", plaintext.Quote(t.Name), p.Kind)
		}
		c.Tensors[e.role] = t
	}
	return c, nil
}

// patch adds one weight's change.
func (m *model) patch(p *WeightPatch, out *Patch) error {
	weight := p.Key
	shape, ok := m.shapes[weight]
	if to := m.layers[weight]; !ok && len(to) == 1 && m.aliases[weight] && to[0].count == m.shapes[to[0].weight][0] {
		weight, ok = to[0].weight, true // a norm under its other name
		shape = m.shapes[weight]
	}
	switch {
	case !ok || len(shape) == 0:
		return errors.New("this model has no weight of that name")
	case p.UnknownFields != "":
		return fmt.Errorf("%s of a patch", p.UnknownFields)
	case p.Reshape != nil && (p.Kind != patchLoRA || p.Offset != nil):
		return errors.New("reshape needs a patch of type lora without an offset")
	}
	to, err := patchedRows(p, weight, shape)
	if err != nil {
		return err
	}
	if p.Kind == patchDiff || p.Kind == patchSet {
		return m.patchWhole(p, to, out)
	}
	c, err := p.change()
	if err != nil {
		return err
	}
	found, err := m.adapter(c, to)
	if err == nil && len(found) == 0 {
		err = errors.New("it has no tensor that changes the weight")
	}
	if err != nil {
		return err
	}
	for _, x := range found {
		if x.pair != nil {
			x.pair.AlphaValue = p.Alpha
		} else {
			x.product.AlphaValue = p.Alpha
		}
		if p.Reshape != nil {
			if x.pair == nil || !matrix(Tensor{Shape: p.Reshape}).Shape.Equal(tensor.Shape{shape[0], x.pair.Down.Shape[1]}) {
				return fmt.Errorf("reshape %v is not the shape of up times down", p.Reshape)
			}
			m.extended = true
		}
		x.put(out)
	}
	return nil
}

// patchWhole adds a patch of one tensor: a difference or a replacement.
func (m *model) patchWhole(p *WeightPatch, to []rows, out *Patch) error {
	switch {
	case len(p.Tensors) != 1:
		return fmt.Errorf("a patch of type %s has %d tensors, 1 is taken", p.Kind, len(p.Tensors))
	case p.Alpha != nil:
		return fmt.Errorf("alpha of a patch of type %s", p.Kind)
	case p.Kind == patchSet && !m.normWeights[to[0].weight], p.Kind == patchSet && p.Offset != nil:
		return fmt.Errorf("patches of type %s replace only the whole weight of a norm", plaintext.Quote(p.Kind))
	case p.Kind == patchSet:
		x, err := m.replaced(p.Tensors[0], to)
		if err == nil {
			out.towards[x.weight], m.extended = *x.set, true
		}
		return err
	}
	full, err := m.full(p.Tensors[0], to)
	if err != nil {
		return err
	}
	for _, f := range full {
		out.Full[f.weight] = append(out.Full[f.weight], *f.full)
	}
	return nil
}

// patchedRows returns the rows of a weight that p changes, mapped to the rows of the difference.
func patchedRows(p *WeightPatch, weight string, shape tensor.Shape) ([]rows, error) {
	all := rows{weight: weight, count: shape[0]}
	if o := p.Offset; o != nil {
		switch {
		case o[0] != 0:
			return nil, fmt.Errorf("an offset in dimension %d; rows, dimension 0, can be patched", o[0])
		case o[1] < 0 || o[2] < 1 || o[1] > shape[0] || o[2] > shape[0]-o[1]:
			return nil, fmt.Errorf("rows %d to %d of a weight of %d rows", o[1], o[1]+o[2], shape[0])
		}
		all.first, all.count = o[1], o[2]
	}
	switch half := all.count / 2; {
	case p.Function == "":
		return []rows{all}, nil
	case p.Function != swapScaleShift:
		return nil, fmt.Errorf("the function %s of a patch", plaintext.Quote(p.Function))
	case all.count%2 != 0 || p.Offset != nil:
		return nil, fmt.Errorf("the function %s on %d rows of %d", swapScaleShift, all.count, shape[0])
	default:
		return []rows{
			{weight: weight, first: 0, from: half, count: half},
			{weight: weight, first: half, from: 0, count: half},
		}, nil
	}
}
