// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"encoding/json"
	"fmt"

	"github.com/distorch/distorch/model/graph"
)

// HyperParameters returns a model's hyper-parameters by name, each encoded as JSON.
func HyperParameters(p Params) (map[string]string, error) {
	b, err := json.Marshal(p)
	if err != nil {
		return nil, fmt.Errorf("hyper-parameters: %w", err)
	}
	var fields map[string]json.RawMessage
	if err := json.Unmarshal(b, &fields); err != nil {
		return nil, fmt.Errorf("hyper-parameters: %w", err)
	}
	out := make(map[string]string, len(fields))
	for name, v := range fields {
		out[name] = string(v)
	}
	return out, nil
}

// ReadParams is the inverse of [HyperParameters]. It bounds the values with P's Check before it builds and
// validates a graph from them.
func ReadParams[P interface {
	Params
	Check() error
}](values map[string]string) (p P, err error) {
	fields := make(map[string]json.RawMessage, len(values))
	for name, v := range values {
		fields[name] = json.RawMessage(v)
	}
	b, err := json.Marshal(fields)
	if err == nil {
		err = json.Unmarshal(b, &p)
	}
	if err != nil {
		return p, fmt.Errorf("hyper-parameters of %s: %.200w", p.Arch(), err)
	}
	if err := p.Check(); err != nil {
		return p, fmt.Errorf("hyper-parameters of %s: %w", p.Arch(), err)
	}
	if err := graph.Validate(p.Build(Options{})); err != nil {
		return p, fmt.Errorf("hyper-parameters of %s: %w", p.Arch(), err)
	}
	return p, nil
}
