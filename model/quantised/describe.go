// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quantised

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// metadataKey is where a file's metadata describes its layers.
const metadataKey = "_quantization_metadata"

// maxDescription bounds the tensor comfy_quant; real ones have 20 to 200 bytes.
const maxDescription = 64 << 10

// description is what a file says of one layer's weight; without fields it says
// nothing.
type description struct {
	fields map[string]json.RawMessage
	from   string   // where it stands, for errors
	fault  *Refusal // why it cannot be read
}

// describe reads the JSON of a layer. Fields stand beside "format" or in an
// object "params"; the outer one wins.
func describe(text []byte, from string) description {
	d := description{from: from}
	if err := json.Unmarshal(text, &d.fields); err != nil || d.fields == nil {
		d.fault = broken("%s is %.100q, which is no JSON object with a format; download the file again", from, text)
		return d
	}
	var inner map[string]json.RawMessage
	if p, ok := d.fields["params"]; ok && json.Unmarshal(p, &inner) == nil {
		for k, v := range inner {
			if _, outer := d.fields[k]; !outer {
				d.fields[k] = v
			}
		}
	}
	return d
}

// read gives a field to v, which keeps its value where there is none.
func (d description) read(name string, v any) *Refusal {
	raw, ok := d.fields[name]
	if !ok || string(raw) == "null" {
		return nil
	}
	if err := json.Unmarshal(raw, v); err != nil {
		return broken("%s: %s is %.60s, which is not a valid value", d.from, name, raw)
	}
	return nil
}

// described reads what a file's metadata says of layers whose weights it has.
// Names there may lack the prefix of the tensors' names, or have one that those
// lack.
func (r *reader) described(metadata map[string]string) (map[string]description, error) {
	text := metadata[metadataKey]
	if text == "" {
		return nil, nil
	}
	var q struct {
		Layers map[string]json.RawMessage `json:"layers"`
	}
	if err := json.Unmarshal([]byte(text), &q); err != nil {
		return nil, fmt.Errorf("metadata %s is not JSON with layers: %w", metadataKey, err)
	}
	names := slices.Sorted(maps.Keys(q.Layers))
	add, cut := r.prefix(names)
	out := map[string]description{}
	for _, name := range names {
		layer := add + strings.TrimPrefix(name, cut)
		if _, known := r.tensors[layer+".weight"]; !known {
			continue // of another model than the file's
		}
		out[layer] = describe(q.Layers[name], fmt.Sprintf("layer %s in metadata %s", plaintext.Quote(name), metadataKey))
	}
	return out, nil
}

// Join puts into metadata the layers that the parts of a checkpoint describe, each
// its own. What is no such description stays as it is.
func Join(metadata map[string]string, parts []map[string]string) {
	layers := map[string]json.RawMessage{}
	said := 0
	for _, part := range parts {
		text, ok := part[metadataKey]
		if !ok {
			continue
		}
		var q struct {
			Layers map[string]json.RawMessage `json:"layers"`
		}
		if json.Unmarshal([]byte(text), &q) != nil {
			return
		}
		maps.Copy(layers, q.Layers)
		said++
	}
	if said < 2 {
		return
	}
	if text, err := json.Marshal(map[string]any{"layers": layers}); err == nil {
		metadata[metadataKey] = string(text)
	}
}

// prefix is what the tensors' names have in front of those of the metadata's
// layers, or what they lack: that which finds a layer first.
func (r *reader) prefix(layers []string) (add, cut string) {
	const tried = 8 // of the layers; one of them is the file's
	layers = layers[:min(len(layers), tried)]
	weights := []string{}
	for name := range r.tensors {
		if l, ok := strings.CutSuffix(name, ".weight"); ok {
			weights = append(weights, l)
		}
	}
	slices.SortFunc(weights, func(a, b string) int { return cmp.Or(cmp.Compare(len(a), len(b)), cmp.Compare(a, b)) })
	for _, l := range layers {
		if _, same := r.tensors[l+".weight"]; same {
			return "", ""
		}
	}
	for _, l := range layers {
		for _, w := range weights {
			if p, ok := strings.CutSuffix(w, "."+l); ok {
				return p + ".", ""
			}
		}
		for _, w := range slices.Backward(weights) {
			if p, ok := strings.CutSuffix(l, "."+w); ok {
				return "", p + "."
			}
		}
	}
	return "", ""
}
