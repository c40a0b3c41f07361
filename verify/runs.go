// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package verify

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// runOutputs begins the names of what a case's model gives with other options: runs of
// case.json by name, transformer_options in ComfyUI's words. One that has a text instead
// is of the first latent alone.
const runOutputs = "tap.out."

// runs computes those outputs.
func (v *verifier) runs(c *goldenCase, cp modelFile, m *graph.Model, given []string) error {
	for _, name := range slices.Sorted(maps.Keys(c.Runs)) {
		of := *c
		of.run = name
		in, at, err := of.inputs(m, given)
		if err != nil {
			return fmt.Errorf("run %s: %w", name, err)
		}
		if err := v.pass(&of, cp, m, at, in, pass{runOutputs + name, runOutputs + name + ".", tensor.F32}); err != nil {
			return err
		}
	}
	return nil
}

// ofRun says whether an inner value is the output of a run with other options.
func (c *goldenCase) ofRun(name string) bool {
	for run := range c.Runs {
		if name == runOutputs+run {
			return true
		}
	}
	return false
}

// beside are inputs that the case has as words: frame_rate, guides and the options of
// the run.
func (c *goldenCase) beside() (map[string]arch.Input, error) {
	out := map[string]arch.Input{}
	words := maps.Clone(c.Guides)
	if words == nil {
		words = map[string]any{}
	}
	if c.FrameRate != 0 {
		words["frame_rate"] = c.FrameRate
	}
	if options, ok := c.Runs[c.run].(map[string]any); ok {
		maps.Copy(words, options)
	}
	for name, value := range words {
		if err := c.flatten(out, name, value); err != nil {
			return nil, err
		}
	}
	return out, nil
}

// flatten names what lies in lists and under keys by dots, as the node pack does. A text
// names a tensor of the case or is a remark.
func (c *goldenCase) flatten(out map[string]arch.Input, name string, value any) error {
	number := func(v float64) { out[name] = arch.Input{Shape: tensor.Shape{1}, Values: []float32{float32(v)}} }
	switch v := value.(type) {
	case float64:
		number(v)
	case bool:
		number(map[bool]float64{true: 1}[v])
	case string:
		t, ok := c.io.Lookup(v)
		if !ok {
			return nil
		}
		values, err := c.numbers(t)
		out[name] = arch.Input{Shape: t.Shape, Values: values}
		return err
	case map[string]any:
		for key, inner := range v {
			if err := c.flatten(out, name+"."+key, inner); err != nil {
				return err
			}
		}
	case []any:
		if !slices.ContainsFunc(v, func(inner any) bool { _, ok := inner.(float64); return !ok }) {
			list := arch.Input{Shape: tensor.Shape{int64(len(v))}}
			for _, n := range v {
				list.Values = append(list.Values, float32(n.(float64))) //nolint:forcetypeassert // all are
			}
			out[name] = list
			return nil
		}
		for i, inner := range v {
			if err := c.flatten(out, fmt.Sprintf("%s.%d", name, i), inner); err != nil {
				return err
			}
		}
	}
	return nil
}

// tokens leaves those rows of got [B,S,w] out that upstream leaves out of a sequence,
// as want has fewer: where the mask of what is to be made is below 0.
func (c *goldenCase) tokens(got []float32, want tensor.Shape) ([]float32, error) {
	const name = "in.denoise_mask"
	n, err := want.Elements()
	if _, ok := c.io.Lookup(name); !ok || err != nil || int64(len(got)) <= n || len(want) != 3 {
		return got, err
	}
	mask, err := c.values(name)
	if err != nil || int64(len(got)) != want[0]*want[2]*int64(len(mask)) {
		return got, err
	}
	var out []float32
	for i, m := range mask {
		if m >= 0 {
			out = append(out, got[int64(i)*want[2]:int64(i+1)*want[2]]...)
		}
	}
	return out, nil
}

// words is a part of case.json in which a text is as good as an object.
type words map[string]any

// UnmarshalJSON takes what is no object for a remark.
func (w *words) UnmarshalJSON(text []byte) error {
	var object map[string]any
	if err := json.Unmarshal(text, &object); err == nil {
		*w = object
	}
	return nil
}
