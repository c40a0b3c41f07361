// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package verify

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// refMethodKey is what of a case says how reference latents are placed: an option, or
// a word beside them.
const refMethodKey = "ref_latents_method"

// unknownOption is an option of the case that this build cannot follow.
func (c *goldenCase) unknownOption() string {
	for _, o := range sorted(c.Options) {
		if o != refMethodKey {
			return o
		}
	}
	return ""
}

// aside are tensors under in. that only explain others, or are read otherwise.
func aside() []string {
	return []string{"mask_reference", tokensName, idsName, "txt_ids", "guide_mask"}
}

// given are the case's inputs by name.
func (c *goldenCase) given() []string {
	return slices.DeleteFunc(c.names("in."), func(n string) bool { return slices.Contains(aside(), n) || strings.HasPrefix(n, laterStep) })
}

// laterStep begins the names of what a later forward of the same run takes instead,
// and of its output.
const laterStep = "second_step."

// inputs are the case's inputs as the graph takes them, and its free dimensions.
func (c *goldenCase) inputs(m *graph.Model, given []string) (Tensors, graph.Dims, error) {
	in, shapes := Tensors{}, map[string]tensor.Shape{}
	for _, name := range given {
		t, _ := c.io.Lookup("in." + name)
		values, err := c.numbers(t)
		if err != nil {
			return nil, nil, err
		}
		in[graphName(name)], shapes[graphName(name)] = values, t.Shape
	}
	if slices.Contains(c.names("in."), tokensName) {
		if err := c.fromTokens(in, shapes); err != nil {
			return nil, nil, err
		}
	}
	if err := cutChannels(m, in, shapes); err != nil {
		return nil, nil, err
	}
	if err := c.convert(m, in, shapes); err != nil {
		return nil, nil, err
	}
	if err := c.step(in, shapes); err != nil {
		return nil, nil, err
	}
	name, err := c.refMethod()
	if err != nil {
		return nil, nil, err
	}
	if in, shapes, err = c.adapt(m, in, shapes, name != ""); err != nil {
		return nil, nil, err
	}
	at, err := dims(m, shapes)
	if err != nil {
		return nil, nil, err
	}
	method, err := c.traits.References.Method(name)
	if err != nil {
		return nil, nil, fmt.Errorf("%s: %w", refMethodKey, err)
	}
	if method != 0 {
		at["ref_method"] = method
	}
	for k, slot := range c.refSlots() {
		at[arch.TextAfterParam(k)] = at["S_txt"] - slot
	}
	return in, at, nil
}

// adapt applies the family's rules to the case's inputs.
func (c *goldenCase) adapt(m *graph.Model, in Tensors, shapes map[string]tensor.Shape, hasMethod bool) (Tensors, map[string]tensor.Shape, error) {
	given := map[string]arch.Input{}
	for name, values := range in {
		given[name] = arch.Input{Shape: shapes[name], Values: values}
	}
	adapted, err := c.traits.AdaptInputs(m, given, hasMethod)
	in, shapes = Tensors{}, map[string]tensor.Shape{}
	for name, a := range adapted {
		in[name], shapes[name] = a.Values, a.Shape
	}
	return in, shapes, err
}

// refSlots are the rows of the text before which the case's reference latents stand;
// none where it says in words, or not at all, that they stand behind it.
func (c *goldenCase) refSlots() (slots []int64) {
	if json.Unmarshal(c.RefSlots, &slots) != nil {
		return nil
	}
	return slots
}

// refMethod is how the case's reference latents are placed, "" where it does not
// say. What stands behind the name is a remark.
func (c *goldenCase) refMethod() (name string, err error) {
	name = c.RefMethod
	if raw, ok := c.Options[refMethodKey]; ok {
		if err := json.Unmarshal(raw, &name); err != nil {
			return "", fmt.Errorf("option %s: %w", refMethodKey, err)
		}
	}
	name, _, _ = strings.Cut(name, " ")
	return name, nil
}

// cutChannels makes the input concat of the channels of x [B,C,…] that are
// more than the graph's own, where the graph has such an input.
func cutChannels(m *graph.Model, in Tensors, shapes map[string]tensor.Shape) error {
	find := func(name string) (graph.Value, bool) {
		i := slices.IndexFunc(m.Inputs, func(v graph.Value) bool { return v.Name == name })
		if i < 0 {
			return graph.Value{}, false
		}
		return m.Inputs[i], true
	}
	behind, ok := find("concat")
	x, known := find("x")
	s := shapes["x"]
	if !ok || !known || shapes["concat"] != nil || len(s) < 4 || len(x.Shape) != len(s) {
		return nil
	}
	own, more := x.Shape[1].Value, behind.Shape[1].Value
	if s[1] != own+more {
		return fmt.Errorf("input x has %d channels; this model takes %d, and %d behind them", s[1], own, more)
	}
	all := in["x"]
	in["x"], in["concat"] = nil, nil
	item := len(all) / max(1, int(s[0]))
	cut := item / max(1, int(s[1])) * int(own)
	for ; len(all) >= item && item > 0; all = all[item:] {
		in["x"], in["concat"] = append(in["x"], all[:cut]...), append(in["concat"], all[cut:item]...)
	}
	for name, channels := range map[string]int64{"x": own, "concat": more} {
		shapes[name] = s.Clone()
		shapes[name][1] = channels
	}
	return nil
}

// dims finds the free dimensions in the shapes of a request's inputs. One that
// is missing is taken for empty.
func dims(m *graph.Model, shapes map[string]tensor.Shape) (graph.Dims, error) {
	out := graph.Dims{}
	for _, v := range m.Inputs {
		s, ok := shapes[v.Name]
		if !ok {
			continue
		}
		if len(s) != len(v.Shape) {
			return nil, fmt.Errorf("input %s has shape %v; %d dimensions are taken", v.Name, s, len(v.Shape))
		}
		for i, e := range v.Shape {
			solve(m, e, s[i], out)
		}
	}
	at, err := m.Resolve(out)
	if err != nil {
		return nil, fmt.Errorf("the inputs' shapes: %w", err)
	}
	for _, v := range m.Inputs {
		want, ok := make(tensor.Shape, len(v.Shape)), true
		for i, e := range v.Shape {
			if want[i], err = e.Eval(at); err != nil {
				return nil, err
			}
			ok = ok && want[i] > 0
		}
		switch s, given := shapes[v.Name]; {
		case !given && ok:
			return nil, fmt.Errorf("input %s is missing", v.Name)
		case given && !s.Equal(want):
			return nil, fmt.Errorf("input %s has shape %v, must be %v to fit the model and the other inputs", v.Name, s, want)
		}
	}
	return out, nil
}

// solve enters the free dimension whose value follows from e being n: e is that
// dimension, or its product with numbers and others that are known.
func solve(m *graph.Model, e graph.Expr, n int64, known graph.Dims) {
	free := func(name string) bool {
		return slices.ContainsFunc(m.Dims, func(d graph.Dim) bool { return d.Name == name && d.Derived == nil })
	}
	unknown := ""
	args := []graph.Expr{e}
	if e.Kind == graph.ExprProduct {
		args = e.Args
	}
	for _, a := range args {
		v, ok := known[a.Name]
		if a.Kind == graph.ExprInt {
			v, ok = a.Value, true
		}
		switch {
		case a.Kind != graph.ExprInt && (a.Kind != graph.ExprDim || !free(a.Name)), !ok && unknown != "":
			return
		case !ok:
			unknown = a.Name
		case v == 0:
			return
		default:
			n /= v
		}
	}
	if unknown != "" {
		known[unknown] = n
	}
}

// behind checks, in a case of a model that paints into a picture, that the channels
// behind the latent are made of its image and mask as upstream made them.
func (v *verifier) behind(c *goldenCase, t arch.Traits) error {
	image, shape, err := c.io.Float32s("fill.image")
	if err != nil {
		return err
	}
	mask, _, err := c.io.Float32s("fill.mask")
	if err != nil {
		return err
	}
	x, of, err := c.io.Float32s("in.x")
	if err != nil {
		return err
	}
	cell := int(t.Latent.Pixels)
	if t.Concat.Mask == nil || len(shape) != 4 || len(of) != 4 || len(mask) != cell*cell*len(image)/max(1, int(shape[1])) {
		return fmt.Errorf("fill.image %v, fill.mask of %d values and in.x %v do not belong together", shape, len(mask), of)
	}
	n, h, w := int(shape[0]), int(shape[2]), int(shape[3])
	t.Latent.FromVAE(n, image)
	mask = t.Concat.Mask(mask, n, h, w)
	var got, want []float32
	for i := range n {
		own, all := len(image)/n, len(x)/n
		got = append(append(got, image[i*own:(i+1)*own]...), mask[i*len(mask)/n:(i+1)*len(mask)/n]...)
		want = append(want, x[i*all+own:(i+1)*all]...)
	}
	r := Record{Case: c.Name, Output: "in.x", DType: "f32", Error: relative(got, want), Digest: digest(bytesOf(got))}
	r.Tolerance, _ = c.tolerance("out")
	v.emit(r)
	return nil
}
