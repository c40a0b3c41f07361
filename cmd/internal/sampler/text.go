// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/demo"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// Text is the conditioning of one branch.
type Text struct {
	Inputs    []Input      // what text encoders gave; the first has the tokens, [1, tokens, width]
	Mask      []float32    // added to the scores of attention; nil for none
	MaskShape tensor.Shape // [1, tokens, tokens] over text, picture and references
	// Slots are the rows of the text before which references stand, for models whose
	// references stand among them; those beyond them stand behind it.
	Slots []int64
}

// Input is a tensor that a model takes.
type Input struct {
	Name   string
	Shape  tensor.Shape
	Values []float32
}

// Tokens is the number of text tokens.
func (t Text) Tokens() int64 { return t.Inputs[0].Shape[1] }

// Prompt is the text of a prompt of the demo, and that of no prompt.
func Prompt(prompt string) (positive, negative Text, err error) {
	words, err := demo.Words()
	if err != nil {
		return Text{}, Text{}, err
	}
	c, err := words.Encode(prompt)
	if err != nil {
		return Text{}, Text{}, err
	}
	return demoText(c), demoText(words.Unconditional()), nil
}

func demoText(c demo.Conditioning) Text {
	return Text{Inputs: []Input{
		{"context", tensor.Shape{1, demo.Tokens, demo.Width}, c.Context},
		{"y", tensor.Shape{1, demo.Width}, c.Y},
	}}
}

// maxText bounds a text tensor: 8192 tokens of 4096.
const maxText = 128 * tensor.MiB

// maxMask bounds an attention mask: 8192 tokens.
const maxMask = 256 * tensor.MiB

// Conditioning reads a text's tensors from a safetensors file, and the same behind
// negative. where it has them: negative is nil otherwise. Either may have an
// attention_mask beside it, and image_slots.
func (m Model) Conditioning(path string) (positive Text, negative *Text, err error) {
	f, err := safetensors.Open(path)
	if err != nil {
		return Text{}, nil, err
	}
	defer f.Close()
	if positive, err = m.readText(f, ""); err != nil {
		return Text{}, nil, fmt.Errorf("conditioning %s: %w", path, err)
	}
	if !slices.ContainsFunc(m.textAndConnected(), func(v graph.Value) bool {
		_, ok := f.Lookup(negativePrefix + v.Name)
		return ok
	}) {
		return positive, nil, nil
	}
	n, err := m.readText(f, negativePrefix)
	if err != nil {
		return Text{}, nil, fmt.Errorf("conditioning %s: %w", path, err)
	}
	return positive, &n, nil
}

const negativePrefix = "negative."

// text are the inputs that text encoders give: all that have no other source.
func (m Model) text() (out []graph.Value) {
	for _, v := range m.graph.Inputs {
		if v.PerStep || m.Step.Takes(v.Name) || slices.ContainsFunc(m.VisualInputs, func(g arch.VisualInput) bool { return g.Name == v.Name }) {
			continue
		}
		switch name, _, _ := strings.Cut(v.Name, "."); name {
		case "x", timestepName, guidanceName, concatName, "ref", maskName, paddingName, firstFrameName, arch.ConnectedText:
		default:
			out = append(out, v)
		}
	}
	return out
}

// textShapes says what a --conditioning file holds for this model.
func (m Model) textShapes() string {
	var out []string
	for _, v := range m.text() {
		dims := []string{"1"}
		for i, e := range v.Shape[1:] {
			switch {
			case e.Kind == graph.ExprDim:
				dims = append(dims, "tokens")
			case i < len(v.Shape)-2:
				dims = append(dims, fmt.Sprint(e))
			default:
				dims = append(dims, "width")
			}
		}
		out = append(out, fmt.Sprintf("%s [%s]", v.Name, strings.Join(dims, ",")))
	}
	return strings.Join(out, " and ")
}

// NegativeNames are the tensors of a negative text, for people.
func (m Model) NegativeNames() string {
	var out []string
	for _, v := range m.text() {
		out = append(out, negativePrefix+v.Name)
	}
	return strings.Join(out, " and ")
}

// names of the inputs that do not come from text.
const (
	maskName     = "attention_mask"
	guidanceName = "guidance"
	concatName   = "concat"
	slotsName    = "image_slots"
	timestepName = "timestep"
	sigmasName   = "sample_sigmas"
	// paddingName are rows of the text that are padding, of models that look at them.
	paddingName = "context_padding"
	// firstFrameName is the time of a first frame that is given.
	firstFrameName = "guiding_frame_index"
)

// readEncoded reads the text encoders' outputs and applies the family's rules to them.
func (m Model) readEncoded(f *safetensors.File, prefix string) (out []Input, err error) {
	given := map[string]arch.Input{}
	for _, v := range m.textAndConnected() {
		if entry, ok := f.Lookup(prefix + v.Name); ok {
			var in arch.Input
			if in.Values, in.Shape, err = readInput(f, entry, len(v.Shape), maxText); err != nil {
				return nil, err
			}
			given[v.Name] = in
		}
	}
	if given, err = m.AdaptInputs(m.graph, given, false); err != nil {
		return nil, err
	}
	if in, ok := given[arch.ConnectedText]; ok {
		return []Input{{arch.ConnectedText, in.Shape, in.Values}}, nil
	}
	for _, v := range m.text() {
		in, ok := given[v.Name]
		if !ok {
			return nil, fmt.Errorf("tensor %s is missing; the file holds %s, and may hold the same behind %s", prefix+v.Name, m.textShapes(), negativePrefix)
		}
		out = append(out, Input{v.Name, in.Shape, in.Values})
	}
	return out, nil
}

// textAndConnected returns text() and the input for connected text, if the model has it.
func (m Model) textAndConnected() []graph.Value {
	if v, ok := m.input(arch.ConnectedText); ok {
		return append(m.text(), v)
	}
	return m.text()
}

func (m Model) readText(f *safetensors.File, prefix string) (t Text, err error) {
	if t.Inputs, err = m.readEncoded(f, prefix); err != nil {
		return t, err
	}
	if _, takes := m.input(paddingName); takes {
		if entry, ok := f.Lookup(prefix + paddingName); ok {
			in := Input{Name: paddingName}
			if in.Values, in.Shape, err = readInput(f, entry, len(t.Inputs[0].Shape), maxText); err != nil {
				return t, err
			}
			t.Inputs = append(t.Inputs, in)
		}
	}
	if entry, ok := f.Lookup(prefix + maskName); ok {
		rank := 3
		if in, ok := m.input(maskName); ok {
			rank = len(in.Shape)
		}
		if t.Mask, t.MaskShape, err = readInput(f, entry, rank, maxMask); err != nil {
			return t, err
		}
	}
	if _, ok := f.Lookup(prefix + slotsName); ok && m.Choice(arch.TextAfterParam(0)) {
		t.Slots, err = readSlots(f, prefix+slotsName, t.Tokens())
	}
	return t, err
}

// CheckText refuses a text that other encoders than this model's gave, as far as its
// widths tell.
func (m Model) CheckText(t Text) error {
	for _, v := range m.textAndConnected() {
		for _, in := range t.Inputs {
			last := len(v.Shape) - 1
			width, err := v.Shape[last].Eval(nil)
			if in.Name == v.Name && err == nil && in.Shape[last] != width {
				return fmt.Errorf("%s is %d wide, %s takes %d: this prompt was encoded for another model; use this model's text encoders", v.Name, in.Shape[last], m.Variant, width)
			}
		}
	}
	return nil
}

// readSlots reads places in a text of so many rows, none before the one before it.
func readSlots(f *safetensors.File, name string, rows int64) ([]int64, error) {
	values, shape, err := f.Float32s(name)
	if err != nil {
		return nil, fmt.Errorf("tensor %s: %w", name, err)
	}
	if len(shape) != 1 {
		return nil, fmt.Errorf("tensor %s is %v: want one dimension, a number for each reference", name, shape)
	}
	slots, last := make([]int64, len(values)), int64(0)
	for i, v := range values {
		slots[i] = int64(v)
		if float32(slots[i]) != v || slots[i] < last || slots[i] > rows {
			return nil, fmt.Errorf("tensor %s: reference %d stands before row %g of the text: want a whole number from %d to %d", name, i, v, last, rows)
		}
		last = slots[i]
	}
	return slots, nil
}

// readInput reads a tensor for one request.
func readInput(f *safetensors.File, entry safetensors.Tensor, rank int, limit tensor.Bytes) ([]float32, tensor.Shape, error) {
	switch {
	case len(entry.Shape) != rank || entry.Shape[0] != 1 || entry.Size == 0:
		return nil, nil, fmt.Errorf("tensor %s is %v: want %d dimensions, the first of them 1", entry.Name, entry.Shape, rank)
	case entry.Size > limit:
		return nil, nil, fmt.Errorf("tensor %s has %v, and the limit is %v", entry.Name, entry.Size, limit)
	}
	return f.Float32s(entry.Name)
}
