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

// metadataKey is the metadata key under which a file describes its quantised layers.
const metadataKey = "_quantization_metadata"

// maxDescription limits the size of the tensor comfy_quant. Real ones have 20 to 200 bytes.
const maxDescription = 64 << 10

// description is a file's quantisation metadata for one layer. It has no fields if there is none.
type description struct {
	fields map[string]json.RawMessage
	from   string   // its location, for errors
	fault  *Refusal // set if it cannot be parsed
}

// describe parses the JSON of a layer. Fields are at the top level or in an object "params", and the top level
// wins.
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

// read decodes a field into v. It leaves v unchanged if the field is missing or null.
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

// described returns the metadata's descriptions of the layers whose weights the file has. The names in the
// metadata may lack the tensors' prefix, or have an extra one.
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
			continue // it belongs to another model
		}
		out[layer] = describe(q.Layers[name], fmt.Sprintf("layer %s in metadata %s", plaintext.Quote(name), metadataKey))
	}
	return out, nil
}

// Join merges into metadata the layer descriptions of a checkpoint's parts. It changes nothing if any of them is
// invalid.
func Join(metadata map[string]string, parts []map[string]string) {
	layers := map[string]json.RawMessage{}
	described := 0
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
		described++
	}
	if described < 2 {
		return
	}
	if text, err := json.Marshal(map[string]any{"layers": layers}); err == nil {
		metadata[metadataKey] = string(text)
	}
}

// prefix returns the prefix to add to the metadata's layer names, or the one to cut from them, so that they match
// the tensors. The first match decides.
func (r *reader) prefix(layers []string) (add, cut string) {
	const tried = 8 // layers; one of these should be in the file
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
