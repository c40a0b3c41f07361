// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"context"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// batchDefinition is a validated batch. It is immutable, and its exported fields are stored as one blob.
// Making a prompt from it needs no worker, so it works right after a restart.
type batchDefinition struct {
	// Prompt is the first variation, without ExtraData and without the choices of varied inputs.
	Prompt     Prompt         `json:"prompt"`
	Extra      jsontext.Value `json:"extra"` // extra_data without secrets
	NeedsKey   bool           `json:"needs_key"`
	Seeds      string         `json:"seeds"`
	SeedInputs []batch.Input  `json:"seed_inputs"`
	Axes       []batch.Axis   `json:"axes"`    // with values converted to their inputs' types
	Choices    [][][]Choice   `json:"choices"` // by axis and by position of the value
	// Bindings are those of the varied values, by axis and by position of the value.
	Bindings []map[int][]Binding `json:"bindings,omitzero"`

	variations *batch.Variations
}

// defineBatch validates a request and each of its values.
func (s *Server) defineBatch(ctx context.Context, r *batch.Request) (*batchDefinition, error) {
	variations, err := batch.NewVariations(r.Seeds, r.Vary, min(batch.MaxPrompts, s.cfg.MaxPending))
	if err != nil {
		return nil, err
	}
	d := &batchDefinition{Seeds: r.Seeds, Axes: r.Vary, variations: variations}
	if err := d.findInputs(r.Prompt); err != nil {
		return nil, err
	}
	graph, err := compact(r.Prompt)
	if err == nil {
		graph, err = d.vary(graph, 0)
	}
	if err != nil {
		return nil, fmt.Errorf("cannot read the workflow: %w", err)
	}
	first, err := s.readFirstVariation(ctx, graph, r.ExtraData)
	if err != nil {
		return nil, err
	}
	b := first.body.Load()
	d.Prompt, d.Extra, d.NeedsKey = *b.prompt, b.extra, first.needsKey
	d.Prompt.ID, d.Prompt.ExtraData = "", nil
	d.Prompt.Choices = slices.DeleteFunc(slices.Clone(d.Prompt.Choices), func(c Choice) bool {
		return slices.ContainsFunc(d.Axes, func(a batch.Axis) bool { return a.Node == c.Node && a.Name == c.Input })
	})
	if err := s.checkValues(ctx, d); err != nil {
		return nil, err
	}
	if err := s.bindBatch(ctx, d); err != nil {
		return nil, err
	}
	return d, s.checkCombinations(d)
}

// findInputs checks that the varied inputs exist, and sets SeedInputs.
func (d *batchDefinition) findInputs(prompt json.RawMessage) error {
	workflow, err := batch.ParseWorkflow(prompt)
	if err != nil {
		return err
	}
	for _, a := range d.Axes {
		if err := workflow.CheckInput(a.Input); err != nil {
			return err
		}
		for i, value := range a.Values {
			if k := value.Kind(); k == '[' || k == '{' || k == 'n' {
				return fmt.Errorf("value %d of %s is %s; use a text, a number or a boolean", i+1, a.Input, kindName(value))
			}
		}
	}
	if d.variations.Seed(0) != nil {
		d.SeedInputs, err = workflow.SeedInputs(d.Axes)
	}
	return err
}

// readFirstVariation validates a graph as POST /prompt does. Unlike that route, it refuses a graph of
// which only some outputs are valid.
func (s *Server) readFirstVariation(ctx context.Context, graph jsontext.Value, extra json.RawMessage) (*entry, error) {
	submission := fields("prompt", graph, "number", 0)
	if len(extra) > 0 {
		submission.Set("extra_data", extra)
	}
	e, answered, refused, err := s.read(ctx, submission.JSON(), origin{})
	switch {
	case err != nil:
		return nil, err
	case refused != nil && refused.Kind == noWorkerYet:
		return nil, fmt.Errorf("%w: %s", errNoWorkerYet, refused.Details)
	case e != nil && e.body.Load().prompt.IsUnchecked:
		return nil, fmt.Errorf("%w: %s", errNoWorkerYet, cmp.Or(s.describeUndescribed(), "a worker is connecting"))
	case refused != nil && refused.Nodes != nil && len(refused.Nodes.Members()) > 0:
		return nil, describeNodeErrors(refused.Nodes.JSON())
	case refused != nil:
		return nil, errors.New(describeRefusal(refused))
	}
	o, err := readObject(answered)
	if err != nil {
		return nil, err
	}
	return e, describeNodeErrors(firstOf(o, "node_errors"))
}

// describeNodeErrors returns ComfyUI's node_errors as one error, or nil if there are none.
func describeNodeErrors(nodeErrors jsontext.Value) error {
	nodes, err := readObject(nodeErrors)
	if err != nil || len(nodes.Members()) == 0 {
		return err
	}
	var all []string
	for _, m := range nodes.Members() {
		var n struct {
			Class  string `json:"class_type"`
			Errors []struct{ Message, Details string }
		}
		if err := json.Unmarshal(m.Value, &n); err != nil {
			return err
		}
		for _, e := range n.Errors {
			all = append(all, fmt.Sprintf("node %s (%s): %s: %s", m.Name, n.Class, e.Message, plaintext.Truncate(e.Details, 500, "…")))
		}
	}
	return fmt.Errorf("the first prompt of the batch is invalid: %s", plaintext.List(all, 5))
}

// checkValues validates the seeds and every varied value. It converts the values and sets Choices.
func (s *Server) checkValues(ctx context.Context, d *batchDefinition) error {
	files := newFileFinder(s.cfg.Backend)
	v := newValidator(ctx, files, &s.cat)
	graph, err := readObject(d.Prompt.Graph)
	if err != nil {
		return err
	}
	used, err := v.Load(graph, d.Prompt.Outputs)
	if used == nil {
		return errors.Join(err, errors.New("a worker with a node class of this workflow has just left; send the batch again"))
	}
	if d.SeedInputs != nil && !slices.ContainsFunc(d.SeedInputs, func(in batch.Input) bool { return used[in.Node] }) {
		return errors.New("seeds: no node with a seed leads to an output; connect the sampler, or omit the seeds")
	}
	for _, in := range d.SeedInputs {
		for _, seed := range d.variations.SeedBounds() {
			if _, _, err := v.CheckValue(in.Node, in.Name, seed); err != nil {
				return fmt.Errorf("seed %s does not fit %s: %w", seed, in, err)
			}
		}
	}
	for _, a := range d.Axes {
		if !used[a.Node] {
			return fmt.Errorf("node %s leads to no output, so varying %s changes nothing; connect the node, or vary another one", a.Node, a.Input)
		}
		choices := make([][]Choice, len(a.Values))
		for i, value := range a.Values {
			converted, chosen, err := v.CheckValue(a.Node, a.Name, value)
			if err != nil {
				return fmt.Errorf("value %d of %s, %s, is invalid: %w", i+1, a.Input, plaintext.Truncate(string(value), 80, "…"), err)
			}
			files.locateChoices(ctx, chosen)
			a.Values[i], choices[i] = converted, chosen
		}
		d.Choices = append(d.Choices, choices)
	}
	return nil
}

// checkCombinations checks that one worker has all choices of a prompt, for every distinct set of them.
func (s *Server) checkCombinations(d *batchDefinition) error {
	checked := map[string]bool{}
	for index := range d.variations.Len() {
		varied := d.variedChoices(index)
		key := fmt.Sprint(varied)
		if checked[key] {
			continue
		}
		checked[key] = true
		p := d.Prompt
		p.Choices = slices.Concat(p.Choices, varied)
		if err := s.cfg.Backend.Check(&p); err != nil {
			return fmt.Errorf("prompt %d of the batch cannot run: %w", index+1, err)
		}
	}
	return nil
}

func (d *batchDefinition) variedChoices(index int) (choices []Choice) {
	for axis, at := range d.variations.Positions(index) {
		choices = append(choices, d.Choices[axis][at]...)
	}
	return choices
}

// vary returns a compact graph with the values of one variation. All other bytes stay as they are.
func (d *batchDefinition) vary(graph jsontext.Value, index int) (jsontext.Value, error) {
	nodes, err := readObject(graph)
	if err != nil {
		return nil, err
	}
	for _, in := range d.SeedInputs {
		err = errors.Join(err, setInput(nodes, in, d.variations.Seed(index)))
	}
	for axis, at := range d.variations.Positions(index) {
		err = errors.Join(err, setInput(nodes, d.Axes[axis].Input, d.Axes[axis].Values[at]))
	}
	return nodes.JSON(), err
}

func setInput(nodes *object, in batch.Input, value json.RawMessage) error {
	n, err := readObject(firstOf(nodes, in.Node))
	if err != nil {
		return fmt.Errorf("node %s: %w", in.Node, err)
	}
	inputs, err := readObject(firstOf(n, "inputs"))
	if err != nil {
		return fmt.Errorf("inputs of node %s: %w", in.Node, err)
	}
	inputs.Set(in.Name, value)
	n.Set("inputs", inputs.JSON())
	nodes.Set(in.Node, n.JSON())
	return nil
}

// body returns the body of one prompt. withKeys is extra_data with its secrets, or nil if they are not known.
func (d *batchDefinition) body(index int, promptID string, withKeys json.RawMessage) (*body, error) {
	graph, err := d.vary(d.Prompt.Graph, index)
	if err != nil {
		return nil, err
	}
	p := d.Prompt
	p.ID, p.Graph, p.ExtraData = promptID, graph, withKeys
	p.Choices = slices.Concat(p.Choices, d.variedChoices(index))
	p.Bindings = d.bindings(index)
	b := &body{prompt: &p, shown: graph, extra: d.Extra}
	if withKeys == nil {
		p.ExtraData = d.Extra
		if d.NeedsKey {
			b.failure = errKeyNotStored()
		}
	}
	return b, nil
}
