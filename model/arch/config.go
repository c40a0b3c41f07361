// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"encoding/json"
	"reflect"
)

// TransformerConfig is the object "transformer" in the JSON of the metadata key
// config. For WAN, LTX-Video and LTX-2, ComfyUI lets it override everything that
// it detects from the tensors, including the model's class
// (comfy/model_detection.py).
type TransformerConfig map[string]any

// TransformerConfig returns the file's configuration. It is nil if the key is
// missing or holds another program's text.
func (f File) TransformerConfig() TransformerConfig {
	var all struct {
		Transformer TransformerConfig `json:"transformer"`
	}
	if json.Unmarshal([]byte(f.Metadata["config"]), &all) != nil {
		return nil
	}
	return all.Transformer
}

// Require refuses a configuration that sets a key to another value than the one
// that the family's graph computes with. Keys that it does not set are accepted.
func (c TransformerConfig) Require(title string, computed map[string]any) error {
	for _, key := range SortedKeys(computed) {
		got, ok := c[key]
		if !ok {
			continue
		}
		// Both go through JSON, so that all kinds of numbers and lists compare.
		var want any
		text, err := json.Marshal(computed[key])
		if err == nil && json.Unmarshal(text, &want) == nil && reflect.DeepEqual(got, want) {
			continue
		}
		return Unsupported("variant", "the metadata key config sets %s to %.80q, so ComfyUI runs this file as another model than %s; only %s %s is supported", key, jsonText(got), title, key, text)
	}
	return nil
}

// jsonText returns a value that was read from JSON as JSON, a string without quotes.
func jsonText(v any) string {
	if s, ok := v.(string); ok {
		return s
	}
	text, _ := json.Marshal(v) //nolint:errchkjson // it was read from JSON
	return string(text)
}
