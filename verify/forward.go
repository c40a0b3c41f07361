// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package verify

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/codedstate"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/tensor"
)

// modelFile is a model file and what it was recognised as.
type modelFile struct {
	stage.Checkpoint
	params arch.Params
	stored linear.File
	note   string // what was done to it
}

// openModel recognises a checkpoint; the caller closes its file.
func openModel(path string) (modelFile, *arch.Recognised, error) {
	f, err := checkpoint.Open(path)
	if err != nil {
		return modelFile{}, nil, err
	}
	tensors := map[string]arch.Tensor{}
	for _, t := range f.Tensors() {
		tensors[t.Name] = arch.Tensor{Shape: t.Shape, DType: t.DType, Form: t.Form}
	}
	r, err := families.Recognise(tensors, f.Metadata())
	if err != nil {
		return modelFile{}, nil, errors.Join(fmt.Errorf("%s: %w", filepath.Base(path), err), f.Close())
	}
	return modelFile{stage.Checkpoint{File: f, Source: r.Source}, r.Params, linear.File{Stored: r.Stored, Products: r.Products}, ""}, r, nil
}

// model opens the case's model and builds its graph for the inputs given, with
// the guidance embedding where it has one and guidance says so.
func (c *goldenCase) model(guidance bool, given []string) (modelFile, *graph.Model, error) {
	cp, _, err := openModel(filepath.Join(c.dir, filepath.FromSlash(c.Model)))
	if err != nil {
		return cp, nil, err
	}
	cp.note, c.traits = fix(&cp), cp.params.Traits()
	options := arch.Options{OmitGuidance: !guidance}
	if t, ok := c.io.Lookup("in.clip_fea"); ok && len(t.Shape) == 3 {
		options.ImageRows = t.Shape[1]
	}
	m := cp.params.Build(options)
	if err = graph.Validate(m); err == nil {
		for _, name := range given {
			if c.unread(m, c.traits, name) || c.traits.Step.Takes(name) {
				continue
			}
			if !slices.ContainsFunc(m.Inputs, func(v graph.Value) bool { return v.Name == graphName(name) }) {
				err = fmt.Errorf("not supported: %s takes no input %q in this build", m.Arch, name)
			}
		}
	}
	if c.Architecture != m.Arch && err == nil {
		err = fmt.Errorf("not supported: the case is of architecture %q, its model was recognised as %q", c.Architecture, m.Arch)
	}
	if err != nil {
		return cp, nil, errors.Join(err, cp.File.Close())
	}
	return cp, m, nil
}

// unread says whether upstream's model makes no use of an input: by the family's
// word, or as which tokens of the text are padding, in whole numbers, where the
// graph takes no mask. Cases of models that heed that are off then.
func (c *goldenCase) unread(m *graph.Model, traits arch.Traits, name string) bool {
	t, _ := c.io.Lookup("in." + name)
	padding := name == "attention_mask" && t.DType == tensor.I64 && !slices.ContainsFunc(m.Inputs, func(v graph.Value) bool { return v.Name == name })
	return padding || traits.IgnoresInput(m, name)
}

// pass is one forward of a case: which output it makes, in which dtype, and
// under which prefix its inner values are.
type pass struct {
	output, taps string
	compute      tensor.DType
}

// rounded are float32 outputs of a forward with one input as it is in bf16, and that
// input.
func rounded() map[string]string {
	return map[string]string{"out.f32_rounded_guidance": "guidance", "out.f32_rounded_time": "timestep"}
}

// inputs are what the pass takes of a case's. One that is rounded is so before and after
// it is multiplied by 1000.
func (p pass) inputs(in Tensors) Tensors {
	name, ok := rounded()[p.output]
	if !ok {
		return in
	}
	in = maps.Clone(in)
	in[name] = slices.Clone(in[name])
	for i, x := range in[name] {
		in[name][i] = roundBF16(1000*roundBF16(x)) / 1000
	}
	return in
}

func (v *verifier) forward(c *goldenCase) error {
	given := c.given()
	cp, m, err := c.model(slices.Contains(given, "guidance"), given)
	if err != nil {
		return err
	}
	defer cp.File.Close() //nolint:errcheck // was only read
	traits := cp.params.Traits()
	given = slices.DeleteFunc(given, func(n string) bool { return c.unread(m, traits, n) })
	in, at, err := c.inputs(m, given)
	if err != nil {
		return err
	}
	if err := v.rotation(c, m, at); err != nil {
		return err
	}
	if len(c.names("fill.")) > 0 {
		if err := v.behind(c, traits); err != nil {
			return err
		}
	}
	c.minTolerance = v.layout.kernelTolerance(m, cp.stored)
	known := []pass{{"out", "tap.", tensor.F32}, {"out.f32", "tap.", tensor.F32}, {"out.bf16", "tap_bf16.", tensor.BF16}}
	for _, output := range sorted(rounded()) {
		if _, judged := c.tolerances[output]; judged {
			known = append(known, pass{output, noTaps, tensor.F32})
		}
	}
	for _, p := range known {
		if _, ok := c.io.Lookup(otherProgram + strings.TrimPrefix(p.output, "out")); ok && v.layout.multipliesCodes(m, cp.stored) {
			p.output, p.taps = otherProgram+strings.TrimPrefix(p.output, "out"), noTaps
		}
		if _, ok := c.io.Lookup(p.output); ok {
			if err := v.pass(c, cp, m, at, p.inputs(in), p); err != nil {
				v.emit(Record{Case: c.Name, Output: p.output, DType: dtypeName(p.compute), Failure: err.Error(), Err: err})
			}
		}
	}
	if err := errors.Join(v.forwardInF16(c, cp, m, at, in), v.runs(c, cp, m, given), v.later(c, cp, m, at, in)); err != nil {
		return err
	}
	return c.unknownOutputs(known)
}

// otherProgram begins the names of outputs that tell how far off another
// program is; they are no outputs of the model. Where layers are multiplied as
// codes they are, since that program does the same: the cases have no inner
// values of it.
const otherProgram = "out.comfyui"

const noTaps = "tap.comfyui."

// unknownOutputs refuses a case with an output that has a tolerance and that no
// pass makes.
func (c *goldenCase) unknownOutputs(known []pass) error {
	for _, t := range c.io.Tensors() {
		_, judged := c.tolerance(t.Name)
		if !judged || strings.HasPrefix(t.Name, "in.") || strings.HasPrefix(t.Name, rotationNames) || strings.HasPrefix(t.Name, otherProgram) {
			continue
		}
		if !slices.ContainsFunc(known, func(p pass) bool { return t.Name == p.output || strings.HasPrefix(t.Name, p.taps) }) {
			return fmt.Errorf("not supported: output %q of the case", t.Name)
		}
	}
	return nil
}

// later computes the case's later forward of the same run, if it has one.
func (v *verifier) later(c *goldenCase, cp modelFile, m *graph.Model, at graph.Dims, in Tensors) error {
	names := c.names("in." + laterStep)
	if len(names) == 0 {
		return nil
	}
	in = maps.Clone(in)
	for _, name := range names {
		var err error
		if in[name], err = c.values("in." + laterStep + name); err != nil {
			return err
		}
	}
	return v.pass(c, cp, m, at, in, pass{"tap." + laterStep + "out", noTaps, tensor.F32})
}

// pass computes an output twice: as an agent does, which is what is judged, and
// with every inner value kept, which must give the same bytes.
func (v *verifier) pass(c *goldenCase, cp modelFile, m *graph.Model, at graph.Dims, in Tensors, p pass) error {
	out, err := v.once(graph.Specialise, cp, m, at, in, p.compute, nil)
	if err != nil {
		return err
	}
	cut, err := c.padded()
	if err != nil {
		return err
	}
	t := tapCheck{c: c, pass: p, padding: cut, rows: in["rows"], seen: map[string]bool{}}
	kept, err := v.once(graph.SpecialiseRetained, cp, m, at, in, p.compute, t.see)
	if err != nil {
		return err
	}
	t.missing()
	rec := Record{Case: c.Name, Output: p.output, DType: dtypeName(p.compute), FirstTapOff: t.firstOff, Digest: digest(out)}
	rec.Tolerance, _ = c.tolerance(p.output)
	if p.compute == tensor.F16 {
		rec.Tolerance = max(rec.Tolerance, f16Tolerance)
	}
	rec.Note = cp.note
	if n := m.Blocks(); v.layout.Stages > n {
		rec.Note = fmt.Sprintf("%d stages, as there are no more blocks", n)
	}
	want, err := c.output(p.output)
	if err != nil {
		return err
	}
	got, err := floats(out)
	if err != nil {
		return err
	}
	rec.Error = relative(got, want)
	if v.layout.StateBits > 0 {
		alone, err := v.onOneDevice().once(graph.Specialise, cp, m, at, in, p.compute, nil)
		if err != nil {
			return err
		}
		if err := v.judgeCoded(&rec, out, alone, kept); err != nil {
			return err
		}
	} else if v.layout.Narrow {
		if want, err = floats(kept); err != nil {
			return err
		}
		rec.Error, rec.Tolerance, rec.Note = relative(got, want), narrowTolerance, "int8 keys and values, compared with one device"
	} else if !bytes.Equal(out, kept) && !v.layout.Sums {
		rec.Failure = "the output depends on the memory layout of intermediate values"
		switch {
		case len(v.layout.Shares) > 0:
			rec.Failure = "the sequence-parallel output differs from one device's"
			if v.unlike != nil {
				rec.Failure += ": " + v.unlike.Error()
			}
		case len(v.layout.Tensor) > 0 && !v.layout.anyRows(v.ctx): // their class is one of its own
			rec.Failure, rec.Note = "", cmp.Or(rec.Note, fmt.Sprintf("differs from one device, which /tp%d allows", len(v.layout.Tensor)))
		case len(v.layout.Tensor) > 0:
			rec.Failure = "the tensor-parallel output differs from one device's"
		}
	}
	v.emit(rec)
	for _, r := range t.records {
		v.emit(r)
	}
	return nil
}

// narrowTolerance is how far K and V in 8 bits may take an output off.
const narrowTolerance = 0.05

type specialise func(*graph.Model, graph.Dims, tensor.DType) (*graph.Program, error)

func (v *verifier) once(s specialise, cp modelFile, m *graph.Model, at graph.Dims, in Tensors, compute tensor.DType, tap Tap) (out []byte, err error) {
	if tap == nil { // the inner values of a case are those of the uncoded graph
		if m, err = codedstate.Rewrite(m, v.layout.StateBits); err != nil {
			return nil, err
		}
	}
	p, err := s(m, at, compute)
	if err != nil {
		return nil, err
	}
	if len(v.layout.Shares) > 0 && tap == nil {
		return v.shared(cp, p, at, in)
	}
	l := v.layout
	if tap != nil { // one device has every inner value
		l.Tensor = nil
	}
	pl, err := NewPipeline(v.ctx, l, cp.Checkpoint, p)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, pl.Close()) }()
	return pl.Forward(v.ctx, at, in, tap)
}

// shared is once, by members that share the tokens.
func (v *verifier) shared(cp modelFile, p *graph.Program, at graph.Dims, in Tensors) (out []byte, err error) {
	g, err := NewGroups(v.ctx, v.layout, cp.Checkpoint, p)
	if err != nil {
		return nil, err
	}
	defer func() { v.unlike, err = g.unlike, errors.Join(err, g.Close()) }()
	return g.Forward(v.ctx, at, in)
}

// tapCheck compares the inner values of a pass as they come.
type tapCheck struct {
	c        *goldenCase
	pass     pass
	padding  *padding
	rows     []float32 // the noise level of each token, where the graph has a table of them
	seen     map[string]bool
	firstOff string
	records  []Record
}

func (t *tapCheck) see(name string, values []float32, raw []byte, _ tensor.DType) error {
	name = t.pass.taps + name
	if _, ok := t.c.io.Lookup(name); !ok || t.seen[name] || len(values) == 0 {
		return nil
	}
	t.seen[name] = true
	want, shape, err := t.c.io.Float32s(name)
	if err != nil {
		return err
	}
	if values, err = t.c.tokens(values, shape); err != nil {
		return err
	}
	want, values = t.padding.cut(want, shape, len(values)), spread(values, t.rows, shape)
	r := Record{Case: t.c.Name, Output: name, DType: dtypeName(t.pass.compute), Error: relative(values, want), Digest: digest(raw)}
	tol, ok := t.c.tolerance(name)
	if r.Tolerance = tol; !ok {
		return nil
	}
	if !r.OK() && t.firstOff == "" {
		t.firstOff = name
	}
	t.records = append(t.records, r)
	return nil
}

// missing records the inner values that the graph does not show.
func (t *tapCheck) missing() {
	for _, name := range t.c.names(t.pass.taps) {
		if strings.HasPrefix(name, laterStep) {
			continue
		}
		name = t.pass.taps + name
		if tol, ok := t.c.tolerance(name); ok && !t.seen[name] && !t.c.ofRun(name) {
			t.records = append(t.records, Record{
				Case: t.c.Name, Output: name, DType: dtypeName(t.pass.compute), Tolerance: tol, Failure: "the graph has no such intermediate value",
			})
		}
	}
}
