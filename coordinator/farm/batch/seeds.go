// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batch

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
)

var (
	// seedName matches seed, noise_seed, seed_value, seed2, and sampling.seed of a nested input.
	seedName = regexp.MustCompile(`(?i)(^|[_. ])seed(_?(value|num|number|int)|_?[0-9]+)?$`)
	// valueName matches the inputs in which primitive nodes hold their value.
	valueName = regexp.MustCompile(`(?i)^(value|int|integer|number)$`)
	// selectorName matches the inputs that choose the branch of a switch.
	selectorName = regexp.MustCompile(`(?i)switch|select|index|bool|cond`)
	// wholeNumber matches a JSON number or string with an integer, which ComfyUI converts to one.
	wholeNumber = regexp.MustCompile(`^(-?[0-9]+(\.0+)?|"-?[0-9]+")$`)
)

// SeedInputs returns the inputs that must be set to change every seed of the workflow, except the inputs
// in varied. It returns an error that names a seed whose origin is unclear.
//
// A seed is an input with a name such as seed or noise_seed. A linked seed is followed upstream. If it
// depends on another seed or on a varied input, it changes with that one, so an offset such as seed + 1
// stays as it is. Otherwise it must come from exactly one integer, in a node without linked inputs.
func (w Workflow) SeedInputs(varied []Axis) ([]Input, error) {
	var found []Input
	isVaried := func(in Input) bool { return slices.ContainsFunc(varied, func(a Axis) bool { return a.Input == in }) }
	for _, id := range w.IDs() {
		for _, name := range slices.Sorted(maps.Keys(w[id].Inputs)) {
			in := Input{id, name}
			if !w.isSeed(in) || isVaried(in) {
				continue
			}
			origins := []Input{in}
			if IsLink(w[id].Inputs[name]) {
				var err error
				if origins, err = w.traceSeed(in, isVaried); err != nil {
					return nil, err
				}
			}
			for _, origin := range origins {
				if !slices.Contains(found, origin) {
					found = append(found, origin)
				}
			}
		}
	}
	if found == nil {
		return nil, errors.New("seeds: the workflow has no input named seed or noise_seed that is not varied already; omit the seeds, and vary the input by its name")
	}
	return found, nil
}

// isSeed reports whether an input holds a seed or is linked to one. A switch such as use_seed is none.
func (w Workflow) isSeed(in Input) bool {
	value := w[in.Node].Inputs[in.Name]
	return seedName.MatchString(in.Name) && (IsLink(value) || IsNumber(value) || wholeNumber.Match(value))
}

// traceSeed returns the input from which a linked seed comes, or nothing if the seed changes anyway.
func (w Workflow) traceSeed(seed Input, isVaried func(Input) bool) ([]Input, error) {
	first := source(w[seed.Node].Inputs[seed.Name])
	var integers, constants []Input // upstream of the seed; constants are in nodes without links
	hasSeed, hasVaried := false, false
	for _, id := range w.upstream(first) {
		for _, name := range slices.Sorted(maps.Keys(w[id].Inputs)) {
			switch in := (Input{id, name}); {
			case w.isSeed(in): // SeedInputs visits this one too.
				hasSeed = true
			case isVaried(in):
				hasVaried = true
			case wholeNumber.Match(w[id].Inputs[name]):
				integers = append(integers, in)
			}
		}
		if in, ok := w.constantOf(id); ok && !isVaried(in) {
			constants = append(constants, in)
		}
	}
	switch {
	case hasSeed && !w.hasFixedBranch(first):
		return nil, nil
	case hasSeed: // The switch may select the fixed value.
	case len(constants) == 1 && w.isSeedSource(constants[0].Node, first):
		if size, ok := w.findSizeBelow(constants[0].Node); ok {
			return nil, fmt.Errorf("seeds: input %s comes from node %s, which also sets %s; give the seed a node of its own, or type a number into that input", seed, w.describe(constants[0].Node), size)
		}
		return constants, nil
	case len(constants) == 0 && hasVaried:
		return nil, nil
	}
	fix := "type a number into that input instead of the link"
	if len(integers) > 0 {
		names := plaintext.First(integers, maxListed, Input.String)
		fix += ", or omit the seeds and vary one of " + plaintext.List(names, maxListed+1)
	}
	return nil, fmt.Errorf("seeds: input %s comes from node %s, and it is unclear which value is the seed; %s", seed, w.describe(first), fix)
}

// hasFixedBranch reports whether a switch at or upstream of a node can select a value without any seed.
func (w Workflow) hasFixedBranch(id string) bool {
	hasSeed := func(id string) bool {
		return slices.ContainsFunc(slices.Collect(maps.Keys(w[id].Inputs)), func(name string) bool { return w.isSeed(Input{id, name}) })
	}
	for _, id := range w.upstream(id) {
		if !strings.Contains(strings.ToLower(w[id].Class), "switch") {
			continue
		}
		for name, value := range w[id].Inputs {
			if IsLink(value) && !selectorName.MatchString(name) && !slices.ContainsFunc(w.upstream(source(value)), hasSeed) {
				return true
			}
		}
	}
	return false
}

// upstream returns a node and all nodes on which it depends, each once.
func (w Workflow) upstream(id string) []string {
	ids, seen := []string{id}, map[string]bool{id: true}
	for i := 0; i < len(ids); i++ {
		inputs := w[ids[i]].Inputs
		for _, name := range slices.Sorted(maps.Keys(inputs)) {
			if !IsLink(inputs[name]) {
				continue
			}
			if from := source(inputs[name]); !seen[from] {
				ids, seen[from] = append(ids, from), true
			}
		}
	}
	return ids
}

// constantOf returns the value of a primitive node: a node without links that has one integer and nothing
// else, or an integer with a name such as value.
func (w Workflow) constantOf(id string) (Input, bool) {
	inputs := w[id].Inputs
	var found []Input
	for name, value := range inputs {
		if IsLink(value) {
			return Input{}, false
		}
		if wholeNumber.Match(value) && (len(inputs) == 1 || valueName.MatchString(name)) {
			found = append(found, Input{id, name})
		}
	}
	if len(found) != 1 {
		return Input{}, false
	}
	return found[0], true
}

// isSeedSource reports whether a primitive node may be given the seed. That is so if it is the direct source
// of the seed, or if no node on the way there takes its value as a size or a count.
func (w Workflow) isSeedSource(primitive, direct string) bool {
	return primitive == direct || !slices.ContainsFunc(w.upstream(direct), func(id string) bool {
		for name, value := range w[id].Inputs {
			if IsLink(value) && sizeName.MatchString(name) {
				return true
			}
		}
		return false
	})
}

// findSizeBelow returns an input for a size or a count that depends on a node, other than through a seed.
func (w Workflow) findSizeBelow(id string) (Input, bool) {
	consumers := map[string][]Input{}
	for _, node := range w.IDs() {
		for _, name := range slices.Sorted(maps.Keys(w[node].Inputs)) {
			if in, value := (Input{node, name}), w[node].Inputs[name]; IsLink(value) && !w.isSeed(in) {
				consumers[source(value)] = append(consumers[source(value)], in)
			}
		}
	}
	for ids := []string{id}; len(ids) > 0; ids = ids[1:] {
		for _, in := range consumers[ids[0]] {
			if sizeName.MatchString(in.Name) {
				return in, true
			}
			ids = append(ids, in.Node)
		}
		delete(consumers, ids[0])
	}
	return Input{}, false
}

// sizeName matches inputs that take a size or a count.
var sizeName = regexp.MustCompile(`(?i)width|height|size|steps|length|count|frames|index|select`)
